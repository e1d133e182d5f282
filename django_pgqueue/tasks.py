"""
What users write tasks with: ``@task``, the Task that it returns, and the Context that a task may take.

Our Task is Django's with a few more settings. The decorator returns it whatever backend the task is for, so the same
code also runs with Django's ImmediateBackend and DummyBackend, and on Django 6.0, whose own decorator takes no other
keywords.
"""

from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from inspect import iscoroutinefunction
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    Literal,
    ParamSpec,
    Protocol,
    Self,
    TypedDict,
    TypeVar,
    Unpack,
    overload,
)

from asgiref.sync import sync_to_async

from .compat import BaseTaskBackend, InvalidTask, TaskContext, TaskResult, task_backends
from .compat import Task as DjangoTask
from .core import serialization
from .core.backoff import Backoff, is_backoff, seconds
from .core.conf import (
    MAX_DATETIME,
    MAX_QUEUE_NAME_LENGTH,
    MAX_TASK_PATH_LENGTH,
    MIN_DATETIME,
    is_attempt_count,
    is_queue_name,
)
from .core.keys import CallKey, compile_key
from .core.keys import problem as problem_of_keys

DEFAULT = "default"
Key = str | Callable[..., str | None]  # on the decorator
IfExists = Literal["keep", "replace", "debounce", "error"]
OnFailure = Literal["continue", "wait"]

P = ParamSpec("P")  # a task's parameters, without its context
R = TypeVar("R")  # its return value


class InvalidTaskOption(InvalidTask, ValueError):
    """A setting of a task is wrong. Raised where the task is defined, and by ``using()``."""


@dataclass(frozen=True, kw_only=True)
class Task(DjangoTask, Generic[P, R]):
    """
    A function that can be enqueued.

    *max_attempts* and *backoff* are those of the task, or ``None`` for the backend's options. *backoff* is seconds, a
    ``timedelta``, or a function ``backoff(exception, task_result)``, which returns one of these, or ``None`` for "do
    not retry". *timeout* is in whole seconds. A task that runs longer is interrupted by `TaskTimeout`, and the attempt
    counts.

    An *atomic* task runs in a transaction on the jobs' database. Its job becomes done in the same transaction, so what
    the task did there and "done" are committed together, or neither is.

    A job keeps the ``max_attempts`` that it was enqueued with. ``backoff`` is that of the code which runs.

    While a live job of the task has the *job_key*, enqueue inserts no other. *if_exists* says what it does then:
    ``"keep"`` that job as it is, ``"replace"`` its arguments and its time unless it has started, or raise `JobKeyHeld`
    (``"error"``). ``"debounce"`` replaces them, too, and lets the job run when no call has come for a *delay*, at the
    latest *max_delay* after the first one. Both are in seconds, or a ``timedelta``.

    Jobs with one *order_key* run one at a time, in order. Of those with one *limit_key*, or of this task if there is
    none, up to *max_running* run at once, and as many start in any period as the *rate_limit* says: ``"10/s"``. Keys
    are texts, or a `CallKey` that is worked out for each call. See `keys`. *on_failure* says what follows in an order
    when a job has failed for good: ``"continue"`` with the next, or ``"wait"`` until somebody requeues or discards it.
    """

    max_attempts: int | None = None
    backoff: Backoff | None = None
    timeout: int | None = None
    atomic: bool = False
    job_key: str | CallKey | None = None
    order_key: str | CallKey | None = None
    limit_key: str | CallKey | None = None
    max_running: int | None = None
    rate_limit: str | None = None
    on_failure: OnFailure = "continue"
    if_exists: IfExists = "keep"
    delay: float | timedelta | None = None
    max_delay: float | timedelta | None = None

    def __post_init__(self) -> None:
        _check_settings(self)
        super().__post_init__()

    @property
    def has_keys(self) -> bool:
        """Whether its jobs may have a key, or should have one."""
        settings = (self.job_key, self.order_key, self.max_running, self.rate_limit)
        return self.if_exists != "keep" or any(setting is not None for setting in settings)

    @property
    def if_exists_options(self) -> dict[str, Any]:
        """What happens if a live job has the job key, as a `NewJob` says it."""
        if self.delay is None or self.max_delay is None:
            return {"if_exists": self.if_exists}
        return {"if_exists": self.if_exists, "delay": seconds(self.delay), "max_delay": seconds(self.max_delay)}

    def enqueue(self, *args: P.args, **kwargs: P.kwargs) -> "JobResult[R]":
        """
        Insert a job that calls the task with these arguments, in the transaction that is open now, and return its
        result.

        If a live job of this task holds the ``job_key``, insert nothing and return the result of that job, whose
        ``created`` is False. See `JobResult`.

        Raises ``TypeError`` or ``ValueError``, before any SQL, for arguments that do not fit the signature or cannot be
        stored as JSON. The message names the argument.
        """
        backend = self._checking_backend(args, kwargs)
        return backend.enqueue(self, args, kwargs)

    async def aenqueue(self, *args: P.args, **kwargs: P.kwargs) -> "JobResult[R]":
        """See enqueue()."""
        backend = self._checking_backend(args, kwargs)
        return await backend.aenqueue(self, args, kwargs)

    def enqueue_many(
        self, calls: Iterable[Sequence[Any] | dict[str, Any]], *, job_keys: Iterable[str | None] | None = None
    ) -> list[int]:
        """
        Insert one job for each of *calls* and return their ids, in the same order.

        A call is a list or tuple of positional arguments, or a dictionary of keyword arguments. *job_keys* gives each
        call its key, or ``None``. If a live job or an earlier call has the key already, the id is that of its job. All
        jobs are inserted or none. Like ``bulk_create()``, it sends no signals. Raises what `enqueue` raises, with the
        number of the call, and ``NotImplementedError`` if the backend is no PgQueueBackend.
        """
        backend = self.get_backend()
        if not hasattr(backend, "enqueue_many"):
            raise NotImplementedError(f"{type(backend).__name__} cannot enqueue many jobs at once.")
        return backend.enqueue_many(self, calls, job_keys)

    async def aenqueue_many(
        self, calls: Iterable[Sequence[Any] | dict[str, Any]], *, job_keys: Iterable[str | None] | None = None
    ) -> list[int]:
        """See enqueue_many()."""
        return await sync_to_async(self.enqueue_many)(calls, job_keys=job_keys)

    if TYPE_CHECKING:

        def get_result(self, result_id: str) -> "JobResult[R]": ...

        async def aget_result(self, result_id: str) -> "JobResult[R]": ...

    @overload
    def call(self, *args: P.args, **kwargs: P.kwargs) -> R: ...

    @overload
    def call(self, context: TaskContext, /, *args: P.args, **kwargs: P.kwargs) -> R: ...

    def call(self, *args: Any, **kwargs: Any) -> Any:  # type: ignore[misc]  # mypy can't match P.args
        """Call the function now, without a job. If the task takes a context, pass it first."""
        return super().call(*self._with_our_context(args), **kwargs)

    @overload
    async def acall(self, *args: P.args, **kwargs: P.kwargs) -> R: ...

    @overload
    async def acall(self, context: TaskContext, /, *args: P.args, **kwargs: P.kwargs) -> R: ...

    async def acall(self, *args: Any, **kwargs: Any) -> Any:  # type: ignore[misc]
        return await super().acall(*self._with_our_context(args), **kwargs)

    def using(
        self,
        *,
        priority: int | None = None,
        queue_name: str | None = None,
        run_after: datetime | None = None,
        backend: str | None = None,
        job_key: str | None = None,
        order_key: str | None = None,
        limit_key: str | None = None,
        if_exists: IfExists | None = None,
        delay: float | timedelta | None = None,
        max_delay: float | timedelta | None = None,
    ) -> Self:
        """
        Return the task with other routing: Django's four settings and the keys, each checked now.

        Here a key is the text itself, and no template.
        """
        given: dict[str, Any] = {
            "priority": priority,
            "queue_name": queue_name,
            "run_after": run_after,
            "backend": backend,
            "job_key": job_key,
            "order_key": order_key,
            "limit_key": limit_key,
            "if_exists": if_exists,
            "delay": delay,
            "max_delay": max_delay,
        }
        return replace(self, **{name: value for name, value in given.items() if value is not None})

    def get_backend(self) -> BaseTaskBackend:
        return task_backends[self.backend]  # Django's own method imports task_backends at each call

    def _checking_backend(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        backend = self.get_backend()
        if not getattr(backend, "checks_calls", False):  # Django's backends accept what PgQueueBackend would refuse
            serialization.encode_call(self.func, self.takes_context, args, kwargs)
        return backend

    def _with_our_context(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        if self.takes_context and args and isinstance(args[0], TaskContext) and not isinstance(args[0], Context):
            return (Context(task_result=args[0].task_result), *args[1:])
        return args


@dataclass(frozen=True, slots=True, kw_only=True)
class JobResult(TaskResult, Generic[R]):  # type: ignore[misc]  # frozen, too, which the stubs do not say
    """A TaskResult of this backend. *created* is False when enqueue found a live job with the same key."""

    created: bool = True

    if TYPE_CHECKING:

        @property
        def return_value(self) -> R: ...

    def __post_init__(self) -> None:
        """Leave out the normalizing of arguments that Django does here, because `payload` has done it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Context(TaskContext):  # type: ignore[misc]  # frozen, too, which the stubs do not say
    """
    The first argument of a task with ``takes_context=True``.

    ``task_result`` is the TaskResult of the attempt, ``attempt`` its number, from 1.
    """

    is_cancelled: Callable[[], bool] = bool

    @property
    def cancelled(self) -> bool:
        """
        Whether the job was cancelled or its claim lost, so that nothing of this attempt is recorded any more.

        It is also True when the database has not answered for as long as a lease lasts, because another worker may be
        running the job by then. A long task should ask now and then, and return. If it does not, it is interrupted five
        seconds after the claim is known to be lost.
        """
        return self.is_cancelled()


class _Options(TypedDict, total=False):
    """The options of `task` that don't affect the type of the task."""

    priority: int
    queue_name: str
    backend: str
    max_attempts: int | None
    backoff: Backoff | None
    timeout: int | None
    atomic: bool
    job_key: Key | None
    order_key: Key | None
    limit_key: Key | None
    max_running: int | None
    rate_limit: str | None
    on_failure: OnFailure
    if_exists: IfExists
    delay: float | timedelta | None
    max_delay: float | timedelta | None


class _Decorator(Protocol):
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Task[P, R]: ...

    @overload
    def __call__(self, function: Callable[P, R], /) -> Task[P, R]: ...


class _ContextDecorator(Protocol):
    @overload
    def __call__(self, function: Callable[Concatenate[Context, P], Coroutine[Any, Any, R]], /) -> Task[P, R]: ...

    @overload
    def __call__(self, function: Callable[Concatenate[Context, P], R], /) -> Task[P, R]: ...


@overload
def task(
    function: Callable[P, Coroutine[Any, Any, R]],
    /,
    *,
    takes_context: Literal[False] = False,
    **options: Unpack[_Options],
) -> Task[P, R]: ...


@overload
def task(
    function: Callable[P, R], /, *, takes_context: Literal[False] = False, **options: Unpack[_Options]
) -> Task[P, R]: ...


@overload
def task(
    function: Callable[..., Any], /, *, takes_context: Literal[True], **options: Unpack[_Options]
) -> Task[..., Any]: ...


@overload
def task(*, takes_context: Literal[False] = False, **options: Unpack[_Options]) -> _Decorator: ...


@overload
def task(*, takes_context: Literal[True], **options: Unpack[_Options]) -> _ContextDecorator: ...


@overload
def task(*, takes_context: bool, **options: Unpack[_Options]) -> Callable[[Callable[..., Any]], Task[..., Any]]: ...


def task(
    function: Callable[..., Any] | None = None,
    /,
    *,
    priority: int = 0,
    queue_name: str = DEFAULT,
    backend: str = DEFAULT,
    takes_context: bool = False,
    max_attempts: int | None = None,
    backoff: Backoff | None = None,
    timeout: int | None = None,
    atomic: bool = False,
    job_key: Key | None = None,
    order_key: Key | None = None,
    limit_key: Key | None = None,
    max_running: int | None = None,
    rate_limit: str | None = None,
    on_failure: OnFailure = "continue",
    if_exists: IfExists = "keep",
    delay: float | timedelta | None = None,
    max_delay: float | timedelta | None = None,
) -> Any:
    """
    Make a module-level function, sync or async, a task: ``@task`` or ``@task(queue_name="email")``.

    A key is a template of the call's arguments, ``"customer:{customer_id}"``, or a function of these.

    Raises ``InvalidTask`` for settings that cannot work, where the task is defined.
    """

    def decorate(func: Callable[..., Any]) -> Task:
        def key_for(setting: str, key: Key | None) -> Any:
            try:
                return compile_key(setting, key, func, takes_context)
            except ValueError as error:
                raise InvalidTaskOption(f"{func.__qualname__}: {error}.") from None

        return Task(
            func=func,
            priority=priority,
            queue_name=queue_name,
            backend=backend,
            run_after=None,
            takes_context=takes_context,
            max_attempts=max_attempts,
            backoff=backoff,
            timeout=timeout,
            atomic=atomic,
            job_key=key_for("job_key", job_key),
            order_key=key_for("order_key", order_key),
            limit_key=key_for("limit_key", limit_key),
            max_running=max_running,
            rate_limit=rate_limit,
            on_failure=on_failure,
            if_exists=if_exists,
            delay=delay,
            max_delay=max_delay,
        )

    return decorate if function is None else decorate(function)


def rerouted(task: DjangoTask, **changes: Any) -> DjangoTask:
    """Return *task* with *changes* that are not checked, because the queue of an old row may be gone."""
    if all(getattr(task, name) == value for name, value in changes.items()):
        return task
    twin = object.__new__(type(task))
    for name in task.__dataclass_fields__:
        object.__setattr__(twin, name, changes[name] if name in changes else getattr(task, name))
    return twin


def _check_settings(task: Task) -> None:
    if not callable(task.func) or not hasattr(task.func, "__module__") or not hasattr(task.func, "__qualname__"):
        raise InvalidTaskOption(f"A task must be a function, not {task.func!r}.")
    name = task.func.__qualname__
    if isinstance(task.priority, bool) or not isinstance(task.priority, int):
        raise InvalidTaskOption(f"{name}: priority must be a whole number from -100 to 100, not {task.priority!r}.")
    if not is_queue_name(task.queue_name):
        raise InvalidTaskOption(
            f"{name}: queue_name must be text of 1 to {MAX_QUEUE_NAME_LENGTH} characters, not {task.queue_name!r:.80}."
        )
    if len(task.module_path) > MAX_TASK_PATH_LENGTH:
        raise InvalidTaskOption(
            f"{task.module_path:.60}…: a task's path may have at most {MAX_TASK_PATH_LENGTH} characters."
        )
    if task.run_after is not None and not isinstance(task.run_after, datetime):
        raise InvalidTaskOption(f"{name}: run_after must be a datetime, not {task.run_after!r}.")
    if task.run_after is not None and not _is_in_calendar(task.run_after):
        raise InvalidTaskOption(
            f"{name}: run_after must be from {MIN_DATETIME:%Y-%m-%d} to {MAX_DATETIME:%Y-%m-%d} UTC, not {task.run_after!r}."
        )
    if task.max_attempts is not None and not is_attempt_count(task.max_attempts):
        raise InvalidTaskOption(
            f"{name}: max_attempts must be a whole number of at least 1, not {task.max_attempts!r}."
        )
    if task.backoff is not None and not is_backoff(task.backoff):
        raise InvalidTaskOption(
            f"{name}: backoff must be seconds, a timedelta or a callable that is not async, not {task.backoff!r}."
        )
    if wrong := problem_of_keys(task):
        raise InvalidTaskOption(f"{name}: {wrong}.")
    if task.timeout is not None and not is_attempt_count(task.timeout):
        raise InvalidTaskOption(f"{name}: timeout must be whole seconds, at least 1, not {task.timeout!r}.")
    if not isinstance(task.atomic, bool):
        raise InvalidTaskOption(f"{name}: atomic must be True or False, not {task.atomic!r}.")
    if task.atomic and iscoroutinefunction(task.func):
        raise InvalidTaskOption(f"{name}: an async task cannot be atomic; Django's transactions belong to a thread.")


def _is_in_calendar(moment: datetime) -> bool:
    """Whether *moment* exists in every time zone. Without one it does, since it is always read in the same."""
    return moment.tzinfo is None or MIN_DATETIME <= moment <= MAX_DATETIME
