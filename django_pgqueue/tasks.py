"""
The ``@task`` decorator, and the `Task`, `JobResult` and `Context` classes.

These extend the classes of Django's Tasks framework. The decorator returns this `Task` for every backend, so the same
code also runs with Django's ImmediateBackend and DummyBackend, and on Django 6.0, whose decorator accepts no extra
options.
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
from .core.keys import CallKey, IfExists, OnFailure, compile_key
from .core.keys import problem as problem_of_keys

DEFAULT = "default"
Key = str | Callable[..., str | None]  # on the decorator

P = ParamSpec("P")  # a task's parameters, without its context
R = TypeVar("R")  # its return value


class InvalidTaskOption(InvalidTask, ValueError):
    """A task option is invalid. Raised where the task is defined, and by ``using()``."""


@dataclass(frozen=True, kw_only=True)
class Task(DjangoTask, Generic[P, R]):
    """
    A function that can be enqueued. ``Task[P, R]`` has the parameters *P*, without a context, and returns *R*.

    *max_attempts* and *backoff* default to the backend's options. *backoff* is a number of seconds, a ``timedelta``, or
    a function ``backoff(exception, task_result)`` that returns one of these, or ``None`` to stop retrying. A job keeps
    the *max_attempts* it was enqueued with, but uses the *backoff* of the deployed code. A task that runs longer than
    *timeout* seconds is interrupted with `TaskTimeout`, and the attempt counts.

    An *atomic* task runs in a transaction on the jobs' database. Its writes and the job's completion commit together.

    While a live job of the task has the *job_key*, `enqueue` doesn't insert another. *if_exists* selects what it does
    instead: ``"keep"`` the existing job, ``"replace"`` its call, or raise `JobKeyHeld` (``"error"``). ``"debounce"``
    replaces the call and postpones the job until *delay* after the last call, but no later than *max_delay* after the
    first. Both are seconds or a ``timedelta``.

    Jobs with the same *order_key* run one at a time, in order. After a dead letter, the order goes on (*on_failure* is
    ``"continue"``) or waits until the job is requeued or discarded (``"wait"``). *max_running* and *rate_limit*, such
    as ``"10/s"``, apply to the jobs with the same *limit_key*, or to all jobs of the task if it has none. A key is a
    string, or a `CallKey` that is evaluated for each call.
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
        _validate_options(self)
        super().__post_init__()

    @property
    def has_keys(self) -> bool:
        """Whether any option involves a key or a limit."""
        options = (self.job_key, self.order_key, self.max_running, self.rate_limit)
        return self.if_exists != "keep" or any(option is not None for option in options)

    @property
    def if_exists_options(self) -> dict[str, Any]:
        """The fields of `NewJob` that control what happens when a live job has the job key."""
        if self.delay is None or self.max_delay is None:
            return {"if_exists": self.if_exists}
        return {"if_exists": self.if_exists, "delay": seconds(self.delay), "max_delay": seconds(self.max_delay)}

    def enqueue(self, *args: P.args, **kwargs: P.kwargs) -> "JobResult[R]":
        """
        Insert a job that calls the task with these arguments, in the current transaction, and return its result.

        If a live job of this task has the ``job_key``, return that job's result, with ``created`` set to False.

        Raise ``TypeError`` or ``ValueError``, before running any SQL, if the arguments don't match the signature or
        can't be stored as JSON.
        """
        backend = self._backend_for_call(args, kwargs)
        return backend.enqueue(self, args, kwargs)

    async def aenqueue(self, *args: P.args, **kwargs: P.kwargs) -> "JobResult[R]":
        """See enqueue()."""
        backend = self._backend_for_call(args, kwargs)
        return await backend.aenqueue(self, args, kwargs)

    def enqueue_many(
        self, calls: Iterable[Sequence[Any] | dict[str, Any]], *, job_keys: Iterable[str | None] | None = None
    ) -> list[int]:
        """
        Insert one job for each of *calls* and return their ids, in the same order::

            resize.enqueue_many([[1], [2], {"image_id": 3}])

        A call is a list or tuple of positional arguments, or a dictionary of keyword arguments. *job_keys* has a key or
        ``None`` for each call. If a live job or an earlier call already has the key, the id is that job's. Either all
        jobs are inserted or none. Like ``bulk_create()``, this method sends no signals.

        Raise the errors of `enqueue`, with the index of the call, and ``NotImplementedError`` for other backends.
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
        return super().call(*self._wrap_context(args), **kwargs)

    @overload
    async def acall(self, *args: P.args, **kwargs: P.kwargs) -> R: ...

    @overload
    async def acall(self, context: TaskContext, /, *args: P.args, **kwargs: P.kwargs) -> R: ...

    async def acall(self, *args: Any, **kwargs: Any) -> Any:  # type: ignore[misc]
        return await super().acall(*self._wrap_context(args), **kwargs)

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
        Return a copy of the task with other options, which are validated immediately. Keys are literal strings here,
        not templates.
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

    def _backend_for_call(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        backend = self.get_backend()
        if not getattr(backend, "checks_calls", False):  # Django's backends accept what PgQueueBackend would refuse
            serialization.encode_call(self.func, self.takes_context, args, kwargs)
        return backend

    def _wrap_context(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        if self.takes_context and args and isinstance(args[0], TaskContext) and not isinstance(args[0], Context):
            return (Context(task_result=args[0].task_result), *args[1:])
        return args


@dataclass(frozen=True, slots=True, kw_only=True)
class JobResult(TaskResult, Generic[R]):  # type: ignore[misc]  # the stubs omit frozen=True
    """
    The result of a job. *created* is False if ``enqueue()`` found a live job with the same job key.

    Django's other backends return a plain ``TaskResult``, which has no *created*.
    """

    created: bool = True

    if TYPE_CHECKING:

        @property
        def return_value(self) -> R: ...

    def __post_init__(self) -> None:
        """Skip Django's normalization of the arguments, which `core.serialization` has already done."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Context(TaskContext):  # type: ignore[misc]  # the stubs omit frozen=True
    """
    The first argument of a task with ``takes_context=True``.

    ``task_result`` is the result of the current attempt, and ``attempt`` is its number, starting at 1.
    """

    is_cancelled: Callable[[], bool] = bool

    @property
    def cancelled(self) -> bool:
        """
        Whether the job was cancelled or its claim was lost, so that the attempt's outcome won't be recorded.

        It is also True once the database has been unavailable for the length of a lease, because another worker may be
        running the job by then. A long task should check this periodically and return. Otherwise it is interrupted five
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
    Turn a module-level function, sync or async, into a `Task`::

        @task(queue_name="email", max_attempts=3)
        def send_receipt(order_id: int) -> None: ...

    A key is a template of the call's arguments, such as ``"customer:{customer_id}"``, or a function of them.

    Raise ``InvalidTask`` for invalid options.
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
    """Return *task* with *changes* applied but not validated, because the queue of an old job may no longer exist."""
    if all(getattr(task, name) == value for name, value in changes.items()):
        return task
    copy = object.__new__(type(task))
    for name in task.__dataclass_fields__:
        object.__setattr__(copy, name, changes[name] if name in changes else getattr(task, name))
    return copy


def _validate_options(task: Task) -> None:
    if not callable(task.func) or not hasattr(task.func, "__module__") or not hasattr(task.func, "__qualname__"):
        raise InvalidTaskOption(f"A task must be a function, not {task.func!r}.")
    name = task.func.__qualname__
    if isinstance(task.priority, bool) or not isinstance(task.priority, int):
        raise InvalidTaskOption(f"{name}: priority must be an integer from -100 to 100, not {task.priority!r}.")
    if not is_queue_name(task.queue_name):
        raise InvalidTaskOption(
            f"{name}: queue_name must be a string of 1 to {MAX_QUEUE_NAME_LENGTH} characters, "
            f"not {task.queue_name!r:.80}."
        )
    if len(task.module_path) > MAX_TASK_PATH_LENGTH:
        raise InvalidTaskOption(
            f"{task.module_path:.60}…: a task's path may have at most {MAX_TASK_PATH_LENGTH} characters."
        )
    if task.run_after is not None and not isinstance(task.run_after, datetime):
        raise InvalidTaskOption(f"{name}: run_after must be a datetime, not {task.run_after!r}.")
    if task.run_after is not None and not _is_representable(task.run_after):
        raise InvalidTaskOption(
            f"{name}: run_after must be from {MIN_DATETIME:%Y-%m-%d} to {MAX_DATETIME:%Y-%m-%d} UTC, "
            f"not {task.run_after!r}."
        )
    if task.max_attempts is not None and not is_attempt_count(task.max_attempts):
        raise InvalidTaskOption(f"{name}: max_attempts must be an integer of at least 1, not {task.max_attempts!r}.")
    if task.backoff is not None and not is_backoff(task.backoff):
        raise InvalidTaskOption(
            f"{name}: backoff must be seconds, a timedelta or a callable that is not async, not {task.backoff!r}."
        )
    if problem := problem_of_keys(task):
        raise InvalidTaskOption(f"{name}: {problem}.")
    if task.timeout is not None and not is_attempt_count(task.timeout):
        raise InvalidTaskOption(
            f"{name}: timeout must be an integer number of seconds, at least 1, not {task.timeout!r}."
        )
    if not isinstance(task.atomic, bool):
        raise InvalidTaskOption(f"{name}: atomic must be True or False, not {task.atomic!r}.")
    if task.atomic and iscoroutinefunction(task.func):
        raise InvalidTaskOption(f"{name}: an async task cannot be atomic; Django's transactions belong to a thread.")


def _is_representable(value: datetime) -> bool:
    """Whether *value* can be converted to every time zone. A naive datetime is never converted."""
    return value.tzinfo is None or MIN_DATETIME <= value <= MAX_DATETIME
