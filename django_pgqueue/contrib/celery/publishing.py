"""Turn a Celery message into a job."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple
from uuid import uuid4

from . import transactions
from .adapter import CeleryTask, adapt
from .conf import Options, get_app
from .messages import ENVELOPE, Message

DUPLICATE = " #"  # follows the Celery id in the job key, if a live job already has that id


class _Interception(NamedTuple):
    applies_to: Callable[[Message], bool]
    messages: list[Message]


_interception: ContextVar[_Interception | None] = ContextVar("django_pgqueue_celery_interception", default=None)


@contextmanager
def intercept(applies_to: Callable[[Message], bool]) -> Iterator[list[Message]]:
    """Collect the messages published in this block that *applies_to* accepts, instead of enqueuing them."""
    messages: list[Message] = []
    token = _interception.set(_Interception(applies_to, messages))
    try:
        yield messages
    finally:
        _interception.reset(token)


def publish(message: Message, options: Options) -> None:
    """Enqueue *message*, unless it is intercepted. Raise ``InvalidTask`` or ``ValueError`` if it can't be stored."""
    interception = _interception.get()
    if interception is not None and interception.applies_to(message):
        interception.messages.append(message)
        return
    is_immediate = transactions.is_outside.get() or not options.transactional
    if is_immediate and transactions.is_in_transaction(options.task_backend.database):
        transactions.call_on_own_connection(partial(enqueue, message, options))
    else:
        transactions.call_from_any_context(partial(enqueue, message, options))


def enqueue(message: Message, options: Options) -> None:
    args, kwargs, envelope = message.to_stored(get_app())
    task = task_to_send(message.task_name, options).using(
        queue_name=options.queue_name(message.queue),
        priority=options.priority(message.priority),
        run_after=message.eta,
        timeout=message.time_limit,
        metadata={ENVELOPE: envelope},
        job_key=message.id,
    )
    # The backend's method, because any name is allowed for a keyword argument.
    backend = options.task_backend
    if not backend.enqueue(task, args, kwargs).created:  # Celery runs each message, even if its id repeats
        backend.enqueue(task.using(job_key=f"{message.id}{DUPLICATE}{uuid4().hex[:12]}"), args, kwargs)


def task_to_send(name: str, options: Options) -> CeleryTask:
    """Return a native task that can be enqueued with any arguments. Like Celery, leave their check to the worker."""
    return adapt(name, get_app().tasks.get(name), options, celery_task)


def celery_task(context: Any, /, *args: Any, **kwargs: Any) -> None:
    raise TypeError("This task can only be enqueued. Call the Celery task instead.")
