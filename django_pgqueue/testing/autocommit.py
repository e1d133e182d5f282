"""
Make a connection that is in a test's transaction behave as in autocommit, because that is where a worker's tasks begin.

In autocommit, a statement that fails undoes only itself, a task's ``transaction.atomic()`` is a transaction of its own,
and constraints that are checked at a commit are checked at once. Here savepoints do the same inside the test's
transaction, which stays open.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from django.db import connections
from django.db.backends.utils import debug_transaction
from psycopg.pq import TransactionStatus

from django_pgqueue.db.base import IN_TEST
from django_pgqueue.exceptions import TransactionLeftOpen

SAVEPOINT = "pgqueue_run_jobs"
WRITERS_SQL = "SELECT count(*) FROM pg_locks WHERE locktype = 'transactionid' AND pid = pg_backend_pid()"


@contextmanager
def in_autocommit() -> Iterator[list["Autocommit"]]:
    """Make all PostgreSQL connections of the thread that are in a transaction behave so, and yield them."""
    with ExitStack() as stack:
        yield [
            stack.enter_context(Autocommit(connection).lasting())
            for connection in connections.all(initialized_only=True)
            if connection.vendor == "postgresql" and _status(connection) not in (None, TransactionStatus.IDLE)
        ]


def _status(connection: Any) -> TransactionStatus | None:
    return None if connection.connection is None else connection.connection.info.transaction_status


class Autocommit:
    """
    Makes Django's *connection* pretend to be in autocommit.

    The savepoint SAVEPOINT moves along in the test's transaction. What was done before it counts as committed, and what
    was done since can be rolled back.
    """

    def __init__(self, connection: Any) -> None:
        self.alias = connection.alias
        self._connection = connection
        self._hooks: list[Any] = connection.run_on_commit  # functions that the test may have Django call
        self._savepoint_ids = set(connection.savepoint_ids)  # Django drops hooks together with their savepoints
        self._is_in_transaction = False  # whether the task has begun a transaction

    @contextmanager
    def lasting(self) -> Iterator["Autocommit"]:
        """Pretend for as long as this block lasts."""
        attributes = vars(self._connection)
        # The values are those of a connection that is in no block. The methods take the place of its class's.
        meanwhile = {
            IN_TEST: True,
            "atomic_blocks": [],
            "autocommit": True,
            "commit_on_exit": True,
            "in_atomic_block": False,
            "needs_rollback": False,
            "rollback_exc": None,
            "run_commit_hooks_on_set_autocommit_on": False,
            "run_on_commit": [],
            "savepoint_ids": [],
            "close": lambda: None,  # closing it would end the test's transaction
            "on_commit": self._on_commit,
            "run_and_clear_commit_hooks": self._hand_hooks_over,
            "_commit": self._commit,
            "_rollback": self._rollback,
            "_set_autocommit": self._set_autocommit,
        }
        before = {name: attributes[name] for name in meanwhile if name in attributes}
        self._run(f"SAVEPOINT {SAVEPOINT}; SET CONSTRAINTS ALL IMMEDIATE")
        attributes.update(meanwhile)
        try:
            with self._connection.execute_wrapper(self._run_statement):
                yield self
        finally:
            for name in meanwhile:
                attributes.pop(name, None)
            attributes.update(before)
            if self._is_in_transaction or self._is_broken():
                self._undo()
            self._run(f"RELEASE SAVEPOINT {SAVEPOINT}; SET CONSTRAINTS ALL DEFERRED")

    def refuse_open_transaction(self, is_atomic: bool) -> None:
        """
        Raise `TransactionLeftOpen` if the task that has just returned has written in a transaction that is still open.

        If the task *is_atomic*, the outermost block on this connection was entered around it, and may be open.
        """
        if not self._is_in_transaction or (is_atomic and len(self._connection.atomic_blocks) == 1):
            return
        # A transaction has a lock for each savepoint since which it has written. If rolling back to ours leaves fewer,
        # the task has written.
        locks = None if self._is_broken() else self._run(WRITERS_SQL).fetchone()
        self._undo()
        if locks != self._run(WRITERS_SQL).fetchone():
            raise TransactionLeftOpen(
                f"The task returned and left a transaction open on the database {self.alias!r}. "
                "What it wrote there was rolled back."
            )

    def _run_statement(self, execute: Callable[..., Any], *statement: Any) -> Any:
        """Call *execute*, by which Django runs a statement. Outside of a transaction, undo one that fails."""
        if self._is_in_transaction:
            return execute(*statement)
        if self._is_broken():  # by a statement that the task has sent past Django
            self._undo()
        try:
            answer = execute(*statement)
        except BaseException:
            self._undo()
            raise
        self._keep()
        return answer

    def _set_autocommit(self, autocommit: bool) -> None:
        if self._is_broken():
            self._undo()
        self._keep()
        self._is_in_transaction = not autocommit
        self._run(f"SET CONSTRAINTS ALL {'IMMEDIATE' if autocommit else 'DEFERRED'}")

    def _commit(self) -> None:
        with debug_transaction(self._connection, "COMMIT"):
            self._run("SET CONSTRAINTS ALL IMMEDIATE")
            self._keep()

    def _rollback(self) -> None:
        with debug_transaction(self._connection, "ROLLBACK"):
            self._undo()

    def _on_commit(self, func: Callable[[], object], robust: bool = False) -> None:
        if self._connection.in_atomic_block:
            type(self._connection).on_commit(self._connection, func, robust)
        else:
            self._hooks.append((self._savepoint_ids, func, robust))

    def _hand_hooks_over(self) -> None:
        for savepoint_ids, func, robust in self._connection.run_on_commit:
            self._hooks.append((savepoint_ids | self._savepoint_ids, func, robust))
        self._connection.run_on_commit = []

    def _keep(self) -> None:
        """Treat everything that was done until now as committed."""
        self._run(f"RELEASE SAVEPOINT {SAVEPOINT}; SAVEPOINT {SAVEPOINT}")

    def _undo(self) -> None:
        self._run(f"ROLLBACK TO SAVEPOINT {SAVEPOINT}")

    def _is_broken(self) -> bool:
        return _status(self._connection) == TransactionStatus.INERROR

    def _run(self, statements: str) -> Any:
        with self._connection.wrap_database_errors:
            return self._connection.connection.execute(statements, prepare=False)
