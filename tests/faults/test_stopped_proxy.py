"""A database proxy that stops before the worker, as a sidecar can, keeps it from recording its last jobs."""

import signal

import pytest

from tests.support.app.worker_tasks import write_after_reading
from tests.support.helpers import wait_until
from tests.support.workers.processes import PipeControlledJob

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.parametrize("fault", ["refuse", "blackhole"])
def test_jobs_that_succeeded_are_named_in_one_line(start_worker, proxy, tmp_path, fault):
    worker = start_worker("--grace", "1", DATABASE_URL=proxy.url)
    for name in "abc":
        (tmp_path / name).mkdir()
    *finished, _ = [PipeControlledJob(tmp_path / name) for name in "abc"]

    getattr(proxy, fault)()
    for job in finished:
        job.finish()
    wait_until(lambda: all((tmp_path / name / "effects").exists() for name in "ab"))
    worker.signal(signal.SIGTERM)

    assert worker.wait() == 0
    [line] = [line for line in worker.log.splitlines() if "These jobs succeeded" in line]
    assert f": {', '.join(f'{job.id} ({write_after_reading.module_path})' for job in finished)}. " in line
    assert "3 job(s) unfinished" not in worker.log
