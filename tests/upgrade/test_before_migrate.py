"""The current code runs on the tables of the three previous formats, because ``migrate`` may come late in a deploy."""

import pytest
from django.db.migrations.loader import MigrationLoader

from tests.support.helpers import sql, wait_until
from tests.support.releases import last_migrations

pytestmark = pytest.mark.history

NEEDED_BY_ADMISSION = "0038"
ENQUEUE = """
from parcels.tasks import scan, weigh
scan.enqueue_many([[n] for n in range(10)])
weigh.using(order_key="van").enqueue_many([[1]] * 10)
weigh.enqueue_many([[1]] * 20)
"""


@pytest.mark.parametrize("formats_back", [1, 2, 3])
def test_plain_and_keyed_jobs_run_once(site, start_worker, formats_back):
    def done(condition):
        return len(sql(site.database, f"SELECT id FROM django_pgqueue_job WHERE status = 'done' AND {condition}"))

    [(_, current)] = MigrationLoader(None).graph.leaf_nodes("django_pgqueue")
    previous = [name for name in last_migrations() if name != current][-formats_back]
    site.install()
    site.python("-m", "django", "migrate", "django_pgqueue", previous)
    site.python("-m", "django", "shell", "-c", ENQUEUE)

    worker = start_worker(**site.environment)

    wait_until(lambda: done("lane IS NULL AND args = '[1]'") == 20, "the plain jobs")
    if previous < NEEDED_BY_ADMISSION:
        worker.wait_for_log("admission fails.*Run 'manage.py migrate'")
        site.migrate()
    wait_until(lambda: done("lane IS NOT NULL") == 20, "the keyed jobs")
    assert worker.stop() == 0
    assert done("attempts > 1") == 0 and "available again" not in worker.log
