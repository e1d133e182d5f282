"""The functions for task sources, in situations that the Celery bridge's tests don't reach."""

import pytest
from django.db import transaction

from django_pgqueue import sources
from django_pgqueue.core.outcomes import ErrorRecord
from django_pgqueue.testing import run_jobs
from tests.support.app.tasks import ACTS, act_with_context
from tests.support.helpers import row, run_sql


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("way", ["atomic", "SQL"])
def test_a_start_survives_the_rollback_of_an_open_transaction(monkeypatch, way):
    def start(context):
        if way == "atomic":
            with transaction.atomic():
                sources.mark_started(context, {"started": True}, is_last=True)
                transaction.set_rollback(True)
        else:
            run_sql("BEGIN")
            sources.mark_started(context, {"started": True}, is_last=True)
            run_sql("ROLLBACK")
        return row(job.id, "max_attempts")[0]

    monkeypatch.setitem(ACTS, "start", start)
    job = act_with_context.using(max_attempts=3).enqueue("start")

    assert [result.return_value for result in run_jobs()] == [1]


def test_an_error_in_a_moved_function_keeps_its_released_fingerprint():
    with pytest.raises(TypeError) as raised:
        sources.outlast_outage(len)

    assert ErrorRecord.of(raised.value).fingerprint == "9449509483e57a4c"
