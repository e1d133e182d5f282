"""REUSE_CONNECTIONS = "persistent" on a real worker, whose only slot is the main thread."""

from collections import Counter

import pytest

from django_pgqueue.models import Job
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import leave_mark
from tests.support.helpers import run_sql, wait_until

from .helpers import marks
from .project import tasks

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.direct("holds an advisory lock in a session")]

PAIRS = 100
SETUP_SQL = f"INSERT INTO {Mark._meta.db_table} (note, made_by) SELECT 'set up', '' FROM pg_advisory_lock_shared(7)"


def test_native_and_celery_jobs_share_a_session_until_the_backlog_ends(start_celery_worker):
    for number in range(PAIRS):
        leave_mark.enqueue(f"native {number}")
        tasks.note.delay(f"celery {number}")

    start_celery_worker(REUSE_CONNECTIONS="persistent", TEST_SESSION_SQL=SETUP_SQL)

    wait_until(lambda: Job.objects.filter(status="done").count() == 2 * PAIRS, "all jobs")
    wait_until(lambda: not run_sql("SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = 7"), "the reset")
    runs = Counter(marks())
    assert 0 < runs.pop("set up") < 2 * PAIRS
    assert list(runs.values()) == [1] * 2 * PAIRS
