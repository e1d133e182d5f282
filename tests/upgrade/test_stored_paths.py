"""Jobs, attempts and schedules store dotted paths. Those that a release wrote still resolve."""

import json

import pytest

from tests.support.helpers import sql, wait_until

pytestmark = pytest.mark.history

WRITE = """
from parcels.tasks import lose

for how in ("timeout", "crash", "result", "option", "unknown", "Fail", "Retry"):
    lose.enqueue(how)
"""
PUBLISH = "from django_pgqueue import publish; publish('parcel.lost', {'id': 1})"
READ = """
import json
from django_pgqueue import registry
from django_pgqueue.models import Job, Schedule
from parcels.tasks import lose

paths = {row.task_path for row in (*Job.objects.all(), *Schedule.objects.all())}
results = [lose.get_result(job.pk) for job in Job.objects.filter(task_path=lose.module_path)]
print(json.dumps({
    "tasks": sorted(registry.find(path).name for path in paths),
    "errors": sorted(result.errors[0].exception_class.__name__ for result in results),
}))
"""


def test_paths_stored_by_the_last_release_resolve(site, start_worker):
    def shell(code):
        return site.python("-m", "django", "shell", "-v0", "-c", code, BROKER_URL="memory://")

    def count(table, condition="true"):
        return sql(site.database, f"SELECT count(*) FROM django_pgqueue_{table} WHERE {condition}")[0][0]

    site.install("0.2.0")
    site.migrate()
    shell(WRITE)
    worker = start_worker("--concurrency", "1", **site.environment)
    wait_until(lambda: count("job", "status = 'failed'") == 7, "the jobs to fail")
    wait_until(lambda: count("schedule") == 1, "the schedule")
    assert worker.stop() == 0
    shell(PUBLISH)

    site.install()
    site.migrate()
    resolved = json.loads(shell(READ))

    assert resolved == {
        "tasks": ["lose", "send_message", "weigh"],
        "errors": [
            "Fail",
            "InvalidTaskOption",
            "Retry",
            "TaskTimeout",
            "UnknownTask",
            "UnstorableResult",
            "WorkerCrashed",
        ],
    }
    site.python("-m", "django", "runworker", "--burst", BROKER_URL="memory://")
    assert count("job", "task_path LIKE '%send_message' AND status = 'done'") == 1
