"""An admitted job is never before its group's scan cursor, where admission would not count it."""

import pytest
from django.db import connection, transaction

from django_pgqueue.core.outcomes import ErrorRecord, Failed
from django_pgqueue.db import running
from django_pgqueue.db.limits import admission
from django_pgqueue.models import Job
from tests.support.app.cancel_tasks import ordered
from tests.support.helpers import InThread, claim_one, here, pid_of, second_connection, wait_for_waiter

pytestmark = pytest.mark.django_db(transaction=True)


def claim():
    return [job.id for job in Job.objects.claim("worker", 10)]


def test_raising_the_priority_waits_for_a_worker_that_is_setting_the_cursor():
    ordered.enqueue_many([[False]] * 2)
    first = claim_one()
    ordered.enqueue(False)

    def raise_priority():
        with second_connection() as other:
            other.cursor().execute("SET lock_timeout = 0")
            return running.update(other, first.claim, {"priority": 10})

    with transaction.atomic():
        admission.admit(connection)  # locks the group
        admission.set_cursors(connection, [first.lane])
        update = InThread(raise_priority)
        wait_for_waiter(pid_of(connection))
    assert update.result()

    ordered.enqueue(False)
    assert claim() == []


def test_a_requeued_job_is_counted_even_if_its_own_check_comes_last():
    first, *_ = ordered.enqueue_many([[False]] * 3)
    job = claim_one()
    Job.objects.settle([Failed(job.claim, ErrorRecord.plain(ValueError, "no"))])
    assert claim() == []
    admission.set_cursors(connection, [job.lane])

    Job.objects.requeue()
    here("UPDATE django_pgqueue_lanecall SET due_at = now() + interval '1 h' WHERE job_id = %s", [first])

    assert claim() == [first]
    ordered.enqueue(False)
    assert claim() == []
