"""Web processes keep running through an upgrade, while their files and then the tables change."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.helpers import sql, wait_until
from tests.support.projects.releases import LAST_RELEASE


@pytest.mark.system
def test_enqueuing_imports_none_of_our_modules_after_startup(site):
    """A module that is imported after an installation may not fit those that the process has loaded."""
    site.install()
    site.python("web_process.py", "migrate")

    assert site.python("web_process.py", "enqueue", "celery", "render").splitlines()[-1] == "Imported:"


@pytest.mark.history
def test_a_process_of_the_last_release_keeps_enqueuing_during_and_after_migrate(site):
    def count(condition="true"):
        query = f"SELECT count(*) FROM django_pgqueue_job WHERE task_path = 'parcels.tasks.track' AND {condition}"
        return sql(site.database, query)[0][0]

    def wait_for_requests():
        before = count()
        wait_until(lambda: count() > before + 4 or web.done(), "more jobs")

    site.install(LAST_RELEASE)
    site.python("web_process.py", "migrate")
    with ThreadPoolExecutor() as pool:
        web = pool.submit(site.python, "web_process.py", "serve", "enqueue", "celery", "render")
        try:
            wait_for_requests()
            site.install()
            wait_for_requests()
            site.python("web_process.py", "migrate_slowly")
            wait_for_requests()
        finally:
            (site.folder / "stop").touch()
    site.python("-m", "django", "runworker", "--burst")

    assert f"Enqueued {count()} jobs." in web.result()
    assert count("status = 'done' AND attempts = 1") == count()
