"""An exception class stays for as long as stored attempts can name it, even if nothing raises it any more."""

from tests.support.app.tasks import add
from tests.support.jobs import make_attempt, make_job


def test_a_stored_login_timeout_can_be_read(db):
    job = make_job("failed", args=[1, 2], attempts=1, claim_version=1)
    make_attempt(job, error_class="django_pgqueue.exceptions.LoginTimeout")

    [error] = add.get_result(job.result_id).errors

    assert issubclass(error.exception_class, TimeoutError)
