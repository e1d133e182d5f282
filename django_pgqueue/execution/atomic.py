"""
Run a task and finalize its job in one transaction, so that its writes to the jobs' database happen exactly once.

Everything runs on the task's own connection. The claim is checked without a lock when the transaction starts. The job
row is updated last, so it is locked only briefly; if the claim was lost in the meantime, the transaction is rolled
back. The task has left user code by then, so no interruption can arrive between that update and the COMMIT.

The isolation level is always Read Committed. At stricter levels the final update would fail whenever the lease had been
renewed since the transaction started.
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

# A later transaction on the same connection has a different timestamp, which reveals that the task ended this one.
TRANSACTION_START_SQL = "SELECT transaction_timestamp()"

# Another transaction may hold a lock on the job row. After waiting 30 s for it, the attempt fails and is rolled back.
BEFORE_FINALIZE_SQL = "SELECT transaction_timestamp(), set_config('lock_timeout', '30s', true)"


def atomically(
    database: str, claim: Claim, perform: Callable[[], Succeeded], before_finalize: Callable[[], object] = lambda: None
) -> Succeeded:
    """
    Call *perform* in a transaction on *database*, write the outcome that it returns, commit, and return the outcome.

    *before_finalize* is called after *perform*, before the job row is updated.

    Raise `ClaimLost` if the claim is no longer held, `TransactionEnded` if the task ended the transaction, and whatever
    *perform* or the COMMIT raises. In each case the transaction was rolled back, unless the reply to the COMMIT was
    lost; a later `finalize` then reads from the row what happened. Errors in ``on_commit()`` callbacks are only logged.
    """
    is_committed = False

    def mark_committed() -> None:
        nonlocal is_committed
        is_committed = True

    connection = connections[database]
    if not connection.get_autocommit():  # With AUTOCOMMIT off in DATABASES, leaving the block would not commit.
        connection.rollback()  # Django's connection setup queries have opened a transaction.
        connection.set_autocommit(True)
    try:
        with transaction.atomic(using=database, durable=True):
            transaction.on_commit(mark_committed, using=database)  # Runs before the task's callbacks.
            execute(connection, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            started_at = fetch(connection, TRANSACTION_START_SQL, {})[0][0]
            _check_claim(claim, leases.still_held(connection, [claim]))
            outcome = perform()
            before_finalize()
            if fetch(connection, BEFORE_FINALIZE_SQL, {})[0][0] != started_at:
                raise TransactionEnded("An atomic task must not commit or roll back its transaction.")
            _check_claim(claim, {written.claim.job_id for written in finalize(connection, [outcome]).finalized})
    except Exception:
        if not is_committed:
            raise
        logger.exception("An on_commit() callback of job %s failed; the job is done.", claim.job_id)
    return outcome


def _check_claim(claim: Claim, still_held: set[int]) -> None:
    if claim.job_id not in still_held:
        raise ClaimLost
