"""Warn about an edit that was applied although its call may not fit the task; see `edits.doubt_about`."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

logger = logging.getLogger("django_pgqueue")


class DoubtfulCall(NamedTuple):
    """The new *args* and *kwargs* of a job, which aren't masked, and the *reason* why they may not fit."""

    job_id: int
    task_path: str
    args: list[Any]
    kwargs: dict[str, Any]
    reason: str


_collected: ContextVar[list[DoubtfulCall] | None] = ContextVar("django_pgqueue_doubtful_calls", default=None)


def warn(call: DoubtfulCall) -> None:
    """Pass *call* to `collecting`, or log it without its values, which may be secret."""
    if (collected := _collected.get()) is not None:
        collected.append(call)
        return
    logger.warning(
        "The edited call of job %s (%s) may not fit its function: %s. Unless a decorator or hook changes the "
        "arguments, the job will fail. To correct it, pass the complete args and kwargs.",
        call.job_id,
        call.task_path,
        call.reason,
    )


@contextmanager
def collecting() -> Iterator[list[DoubtfulCall]]:
    """Collect the warnings of the block instead of logging them, so that the caller can show them."""
    collected: list[DoubtfulCall] = []
    token = _collected.set(collected)
    try:
        yield collected
    finally:
        _collected.reset(token)
