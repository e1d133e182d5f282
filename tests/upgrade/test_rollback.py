"""The last release takes over what the current one has stored, with or without its migrations."""

import pytest

from tests.support.helpers import sql
from tests.support.projects.releases import LAST_RELEASE

pytestmark = pytest.mark.history

LAST_MIGRATION = "SELECT max(name) FROM django_migrations WHERE app = 'django_pgqueue'"
FAIL = "from parcels.tasks import label; label.enqueue(fails=True)"
REQUEUE = "from django_pgqueue.models import Job; Job.objects.get(status='failed').edit_and_requeue(kwargs={})"
JOBS = "SELECT status, count(*) FROM django_pgqueue_job GROUP BY status ORDER BY status"


@pytest.mark.parametrize("reverses_migrations", [False, True])
def test_the_last_release_opens_and_runs_the_jobs_after_a_rollback(site, reverses_migrations):
    site.environment["BROKER_URL"] = "memory://"
    site.install(LAST_RELEASE)
    site.python("web_process.py", "migrate")
    [(released_migration,)] = sql(site.database, LAST_MIGRATION)
    site.install()
    site.python("web_process.py", "migrate")
    site.shell(FAIL)
    site.python("-m", "django", "runworker", "--burst")
    site.python("store.py", "waiting")

    if reverses_migrations:
        site.python("-m", "django", "migrate", "django_pgqueue", released_migration)
    site.install(LAST_RELEASE)
    site.python("web_process.py", "migrate", "admin")
    site.shell(REQUEUE)
    site.python("-m", "django", "runworker", "--burst")

    assert sql(site.database, JOBS) == [("done", 6), ("pending", 1)]  # One is due tomorrow.
