"""
Run a task and write its ending in one transaction, so that what it writes to the jobs' database happens exactly once.

Everything happens on the task's own connection. What the task writes to that database is committed together with the
job's "done", or not at all. When the transaction begins, the claim is read without a lock. The job's row is written
last, so it is locked for a moment only. If the claim was lost in between, everything is rolled back. The task has left
user code before the row is written, so no interruption can arrive between that and the COMMIT.

The isolation level is Read Committed, whatever the project's default. At stricter levels the last statement would fail
whenever the lease was renewed since the transaction began.
"""

import logging
from collections.abc import Callable

from django.db import connections, transaction

from django_pgqueue.core.outcomes import Claim, Succeeded
from django_pgqueue.db import leases
from django_pgqueue.db.base import execute, fetch
from django_pgqueue.db.finalize import finalize
from django_pgqueue.exceptions import ClaimLost, TransactionEnded

logger = logging.getLogger("django_pgqueue")

# A later transaction on the same connection has another timestamp, so this shows whether the task has ended this one.
BEGAN_SQL = "SELECT transaction_timestamp()"

# The job's row may be locked by someone else. After 30 s of waiting for it the attempt fails, and is rolled back.
BEFORE_SETTLING_SQL = "SELECT transaction_timestamp(), set_config('lock_timeout', '30s', true)"


def atomically(
    database: str, claim: Claim, perform: Callable[[], Succeeded], before_finalize: Callable[[], object] = lambda: None
) -> Succeeded:
    """
    Call *perform* in a transaction on *database*, write the outcome that it returns, commit, and return the outcome.

    *before_settling* is called between *perform* and the writing of the job's row. Raises `ClaimLost` if the claim is
    not ours any more, `TransactionEnded` if the task has ended the transaction, and whatever *perform* or the COMMIT
    raises. Then everything was rolled back, unless the answer to the COMMIT was lost. In that case the row says what
    happened, and `settle` reads it. What an ``on_commit`` function raises after the commit is only logged.
    """
    is_committed = False

    def note_commit() -> None:
        nonlocal is_committed
        is_committed = True

    connection = connections[database]
    if not connection.get_autocommit():  # DATABASES may say so, and then leaving the block would commit nothing
        connection.rollback()  # what Django has asked while it connected has begun a transaction
        connection.set_autocommit(True)
    try:
        with transaction.atomic(using=database, durable=True):
            transaction.on_commit(note_commit, using=database)  # the first function to be called after the commit
            execute(connection, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            began = fetch(connection, BEGAN_SQL, {})[0][0]
            _check(claim, leases.still_held(connection, [claim]))
            outcome = perform()
            before_finalize()
            if fetch(connection, BEFORE_SETTLING_SQL, {})[0][0] != began:
                raise TransactionEnded("An atomic task must not end its transaction by itself.")
            _check(claim, {written.claim.job_id for written in finalize(connection, [outcome]).finalized})
    except Exception:
        if not is_committed:
            raise
        logger.exception("A function that job %s gave to on_commit() failed; the job is done.", claim.job_id)
    return outcome


def _check(claim: Claim, still_held: set[int]) -> None:
    if claim.job_id not in still_held:
        raise ClaimLost
