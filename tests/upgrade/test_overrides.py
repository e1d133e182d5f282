"""Release 0.9.0 ignores overrides, but loses, doubles and strands no job because of them."""

import pytest

from tests.support.helpers import sql, wait_until

pytestmark = [pytest.mark.history, pytest.mark.extended]

JOBS = 200


def manage(site, line):
    return site.python("-m", "django", *line.split())


@pytest.fixture
def paused(site):
    site.install()
    site.migrate()
    manage(site, "pgqueue limit parcels.tasks.scan --max-running 0")
    enqueue = f"from parcels.tasks import scan; scan.enqueue_many([[n] for n in range({JOBS})])"
    site.python("-m", "django", "shell", "-c", enqueue)
    manage(site, "runworker --burst")
    assert sql(site.database, "SELECT DISTINCT status FROM django_pgqueue_job") == [("blocked",)]


def assert_each_job_runs_once(site):
    wait_until(lambda: not sql(site.database, "SELECT id FROM django_pgqueue_job WHERE status <> 'done'"))
    assert sorted(map(int, (site.folder / "parcels/scanned").read_text().split())) == [*range(JOBS)]


@pytest.mark.parametrize("unapplies_migrations", [False, True])
def test_a_rollback_releases_a_paused_group(site, paused, unapplies_migrations):
    if unapplies_migrations:
        manage(site, "migrate django_pgqueue 0037")
    site.install("0.9.0")

    manage(site, "runworker --burst")

    assert_each_job_runs_once(site)


def test_a_mixed_fleet_runs_each_job_once(site, paused, start_worker):
    for release in ("0.9.0", None):
        site.install(release)
        start_worker(**site.environment).wait_ready()
    wait_until(lambda: len(sql(site.database, "SELECT name FROM django_pgqueue_worker")) == 2)

    for limit in (1, 0, 7):
        assert "ignore overrides" in manage(site, f"pgqueue limit parcels.tasks.scan --max-running {limit}")

    assert_each_job_runs_once(site)
