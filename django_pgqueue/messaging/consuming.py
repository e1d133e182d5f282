"""
Let a consumer act once on a message that may arrive several times.

The record of the message is inserted in the transaction of what the consumer does, so both are committed or neither is.
A project that only consumes has no worker. So consumers themselves delete old records, now and then, after a commit.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import wraps
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from random import random
from typing import Any, ParamSpec, TypeVar
from uuid import UUID

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from psycopg.pq import TransactionStatus

from django_pgqueue.core.conf import MAX_JOB_KEY_LENGTH, is_job_key
from django_pgqueue.db import consumed_messages

PRUNE_CHANCE = 0.01  # after a message; each time deletes up to ten times as many records as have come since the last

MessageId = str | int | UUID
Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


def consume_once(
    message_id: MessageId | Callable[..., MessageId], *, consumer: str | None = None, using: str = DEFAULT_DB_ALIAS
) -> "_Consumption":
    """
    Run a block or a function in one transaction with the record that *consumer* has dealt with a message.

    ``with consume_once(message_id) as is_new`` says whether the message comes for the first time. Python cannot skip a
    block, so for a repeat it runs and is rolled back.

    As a decorator it takes a function that returns the id from the arguments of a call. For a repeat the decorated
    function is not called, and the call returns ``None``.

    Each *consumer* deals with a message once. The default is the path of a decorated function, and one name for all
    blocks. *using* is the database, as for ``transaction.atomic()``. While another transaction deals with the same
    message, this waits for its end. After an exception nothing is recorded. Records are kept for 30 days.

    Raises ``ValueError``, before any SQL, if the id is missing or too long.
    """
    if consumer is not None and not is_job_key(consumer):
        raise ValueError(f"consumer must be text of 1 to {MAX_JOB_KEY_LENGTH} characters, not {consumer!r:.80}.")
    return _Consumption(message_id, consumer, using)


class _Consumption:
    def __init__(self, message_id: MessageId | Callable[..., MessageId], consumer: str | None, using: str) -> None:
        self._message_id = message_id
        self._consumer = consumer
        self._using = using
        self._blocks: list[AbstractContextManager[bool]] = []

    def __enter__(self) -> bool:
        block = _consuming(self._message_id, self._consumer or "", self._using)
        is_new = block.__enter__()
        self._blocks.append(block)
        return is_new

    def __exit__(self, *raised: Any) -> None:
        self._blocks.pop().__exit__(*raised)

    def __call__(self, function: Callable[Arguments, Result]) -> Callable[Arguments, Result | None]:
        if not callable(function):
            raise TypeError("consume_once needs to know the id: @consume_once(lambda message: message.message_id)")
        if iscoroutinefunction(function) or isgeneratorfunction(function) or isasyncgenfunction(function):
            raise TypeError(
                f"{function.__qualname__}() would run after its transaction has ended. Decorate a plain function; "
                "async code calls it by sync_to_async()."
            )
        consumer = self._consumer or f"{function.__module__}.{function.__qualname__}"[-MAX_JOB_KEY_LENGTH:]

        @wraps(function)
        def consume(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Result | None:
            message_id = self._message_id(*args, **kwargs) if callable(self._message_id) else self._message_id
            with _consuming(message_id, consumer, self._using) as is_new:
                return function(*args, **kwargs) if is_new else None

        return consume


@contextmanager
def _consuming(message_id: object, consumer: str, using: str) -> Iterator[bool]:
    if not isinstance(message_id, MessageId) or isinstance(message_id, bool) or not is_job_key(str(message_id)):
        raise ValueError(
            f"A message's id must be a UUID, a whole number, or text of 1 to {MAX_JOB_KEY_LENGTH} characters, "
            f"not {message_id!r:.80}."
        )
    with transaction.atomic(using):
        is_new = consumed_messages.record(connections[using], consumer, str(message_id))
        yield is_new
        if not is_new:
            transaction.set_rollback(True, using)
        elif connections[using].connection.info.transaction_status == TransactionStatus.INERROR:
            # Django would roll back in silence, and the consumer acknowledge the message.
            raise transaction.TransactionManagementError(
                f"A database error was caught while message {message_id} was consumed, so nothing can be committed. "
                "Put the statement that may fail into a transaction.atomic() of its own."
            )
        elif random() < PRUNE_CHANCE:
            transaction.on_commit(lambda: consumed_messages.prune(connections[using]), using, robust=True)
