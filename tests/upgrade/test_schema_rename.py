"""The documented statement repairs the SQL functions after their schema was renamed."""

import pytest
from django.db import ProgrammingError, transaction

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app.keyed_tasks import ordered, unique
from tests.support.features.schedules import make_schedule
from tests.support.helpers import run_sql
from tests.support.repository.documents import DOCS, blocks


@pytest.mark.django_db
def test_the_queue_works_after_the_documented_repair():
    [repair] = [block for block in blocks(DOCS / "operations/database.md", "sql") if "ALTER FUNCTION" in block.text]
    run_sql('ALTER SCHEMA public RENAME TO "New jobs"')
    run_sql('SET LOCAL search_path = "New jobs"')
    with pytest.raises(ProgrammingError, match="does not exist"), transaction.atomic():
        ordered.enqueue(1)

    run_sql(repair.text)

    ordered.using(depends_on=unique.enqueue_many([[1], [2]])).enqueue(1)
    run_sql("SELECT pgqueue_enqueue(%s, '[3]')", [unique.module_path])
    make_schedule().run_now()
    assert [result.status for result in run_jobs()] == ["SUCCESSFUL"] * 5
    assert Job.objects.stats()
    assert Job.objects.prune(0) == 5
    assert run_sql("SELECT proname FROM pg_proc WHERE proconfig::text ~ 'search_path=public'") == []
