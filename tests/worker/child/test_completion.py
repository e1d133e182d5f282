"""The buffer of outcomes that a control loop has yet to write."""

import pytest

from django_pgqueue.core.outcomes import Claim, ErrorRecord, Failed, Snoozed, Succeeded
from django_pgqueue.db.finalize import _statements_for
from django_pgqueue.worker.child.completion import MAX_SINGLE_STATEMENT_OUTCOMES, OutcomeBuffer

ERROR = ErrorRecord.plain(ValueError, "no")


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        ([], True),
        ([Failed(Claim(1, 1), ERROR)], True),
        ([Succeeded(Claim(number, 1)) for number in range(MAX_SINGLE_STATEMENT_OUTCOMES)], True),
        ([Succeeded(Claim(1, 1)), Succeeded(Claim(2, 1), '"perhaps millions of characters"')], False),
        ([Succeeded(Claim(1, 1)), Snoozed(Claim(2, 1), 1.0)], False),
    ],
    ids=["none", "one", "a few successes", "one with a result", "of two kinds"],
)
def test_is_one_statement(outcomes, expected):
    """A single statement needs no explicit transaction."""
    outcome_buffer = OutcomeBuffer(None)
    outcome_buffer.add(outcomes)

    assert outcome_buffer.is_one_statement is expected
    assert not expected or len(_statements_for(outcomes)) <= 1
