"""Timestamps outside the range of datetime, written with SQL, do not break the ORM, the admin or the commands."""

import pytest
from django.core.management import call_command
from django.urls import reverse

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app.tasks import nothing
from tests.support.app.worker_tasks import fail
from tests.support.helpers import claim_one, run_sql

CLAMPED_YEARS = {"infinity": 9999, "294276-12-31": 9999, "-infinity": 1, "4713-01-01 BC": 1}
WHILE_RUNNING = ("started_at", "claimed_at", "lease_until")

pytestmark = pytest.mark.django_db


@pytest.fixture(params=["available_at", "created_at", "finished_at", *WHILE_RUNNING])
def column(request):
    return request.param


@pytest.fixture(params=CLAMPED_YEARS)
def extreme_job(request, column):
    """A job with an extreme timestamp in *column*, and the year that it is clamped to."""
    result = fail.enqueue("x") if column == "finished_at" else nothing.enqueue()
    if column == "finished_at":
        run_jobs()
    if column in WHILE_RUNNING:
        claim_one()
    run_sql(f"UPDATE django_pgqueue_job SET {column} = %s", [request.param])
    return result, CLAMPED_YEARS[request.param]


@pytest.mark.system
def test_orm_admin_and_commands_show_the_clamped_timestamp(extreme_job, column, admin, capsys):
    result, year = extreme_job

    assert getattr(Job.objects.get(), column).year == year
    assert Job.objects.values_list(column, flat=True).get().year == year
    result.refresh()
    for page in ("changelist", "change"):
        url = reverse(f"admin:django_pgqueue_job_{page}", args=[result.id] if page == "change" else [])
        assert admin.get(url).status_code == 200
    for arguments in (["list"], ["show", result.id], ["list", "--json"], ["show", result.id, "--json"]):
        call_command("pgqueue", *arguments)
        assert str(result.job_id) in capsys.readouterr().out


@pytest.mark.parametrize("timestamp", CLAMPED_YEARS)
def test_clamped_timestamp_is_valid_in_extreme_time_zones(timestamp, settings, admin):
    settings.TIME_ZONE = "Pacific/Kiritimati" if timestamp[0] in "i2" else "Pacific/Niue"
    nothing.enqueue()
    run_sql("UPDATE django_pgqueue_job SET available_at = %s", [timestamp])

    assert admin.get(reverse("admin:django_pgqueue_job_changelist"), {"status": "pending"}).status_code == 200


@pytest.mark.parametrize("timestamp", ["infinity", "294276-12-31"])
def test_admin_renders_a_pause_with_an_extreme_end(timestamp, admin):
    call_command("pgqueue", "pause", "email")
    run_sql("UPDATE django_pgqueue_pause SET until = %s", [timestamp])

    for page in ("", "job/", "pause/"):
        assert admin.get(f"/admin/django_pgqueue/{page}").status_code == 200
