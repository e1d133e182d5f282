"""
Write what can be written when the database refuses some of the rows.

A number may be at its maximum, or a trigger or constraint of the project may raise for one job. Then the statement for
many jobs fails as a whole. `write_isolating_errors` writes the jobs again in halves, until each refused row is alone and all
others are written. That takes a few statements for each refused row, however many others there are.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, TypeVar

from .base import ERRORS, Connection, execute, fetch, is_row_error

Item = TypeVar("Item")

# A deferred constraint or trigger would raise only at the COMMIT, and undo all other rows. So they are checked at once.
SAVEPOINT_SQL = "SAVEPOINT pgqueue_careful; SET CONSTRAINTS ALL IMMEDIATE"


class Refused(NamedTuple):
    """An *item* that the database refuses to write, and its *error*."""

    item: Any
    error: BaseException


def write_isolating_errors(
    items: Sequence[Item],
    write: Callable[[Sequence[Item]], Any],
    is_refusal: Callable[[BaseException], bool] = is_row_error,
) -> list[Refused]:
    """
    Write *items* by calling *write*, and return those that the database refuses.

    *write* is first called with all items, then with smaller and smaller parts. It must open a transaction or a
    `savepoint` for each, so that a part is written as a whole or not at all. Errors for which *is_refusal* is false are
    raised.
    """
    if not items:
        return []
    try:
        write(items)
    except (*ERRORS, UnicodeEncodeError) as error:
        if not is_refusal(error):
            raise
        if len(items) == 1:
            return [Refused(items[0], error)]
    else:
        return []
    half = len(items) // 2
    return write_isolating_errors(items[:half], write, is_refusal) + write_isolating_errors(
        items[half:], write, is_refusal
    )


@contextmanager
def savepoint(connection: Connection) -> Iterator[None]:
    """Run the block in the open transaction; if it fails, undo only the block."""
    execute(connection, SAVEPOINT_SQL)
    try:
        yield
    except BaseException:
        with suppress(*ERRORS):
            execute(connection, "ROLLBACK TO SAVEPOINT pgqueue_careful")
        raise
    execute(connection, "RELEASE SAVEPOINT pgqueue_careful")


@contextmanager
def bounded_waits(connection: Connection, milliseconds: int = 500) -> Iterator[None]:
    """In this block, wait no longer than *milliseconds* for a lock. Then restore the caller's own limit."""
    sql = "SELECT current_setting('lock_timeout'), set_config('lock_timeout', %(limit)s, true)"
    [(before, _)] = fetch(connection, sql, {"limit": f"{milliseconds}ms"})
    yield  # if this raises, the rollback to the caller's savepoint restores the limit
    fetch(connection, sql, {"limit": before})
