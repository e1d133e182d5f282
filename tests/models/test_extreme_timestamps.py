"""Moments that PostgreSQL knows and Python does not, written by hand: they spoil nothing that people look at."""

import pytest
from django.core.management import call_command
from django.urls import reverse

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app.tasks import nothing
from tests.support.app.worker_tasks import fail
from tests.support.helpers import claim_one, here

STATUS_TIME_FIELDS = {"infinity": 9999, "294276-12-31": 9999, "-infinity": 1, "4713-01-01 BC": 1}
WHILE_RUNNING = ("started_at", "claimed_at", "lease_until")

pytestmark = pytest.mark.django_db


@pytest.fixture(params=["available_at", "created_at", "finished_at", *WHILE_RUNNING])
def column(request):
    return request.param


@pytest.fixture(params=STATUS_TIME_FIELDS)
def spoilt(request, column):
    """A job with such a moment."""
    result = fail.enqueue("x") if column == "finished_at" else nothing.enqueue()
    if column == "finished_at":
        run_jobs()
    if column in WHILE_RUNNING:
        claim_one()
    here(f"UPDATE django_pgqueue_job SET {column} = %s", [request.param])
    return result, STATUS_TIME_FIELDS[request.param]


def test_everything_that_people_look_at_shows_the_nearest_moment(spoilt, column, admin, capsys):
    result, year = spoilt

    assert getattr(Job.objects.get(), column).year == year
    assert Job.objects.values_list(column, flat=True).get().year == year
    result.refresh()
    for page in ("changelist", "change"):
        url = reverse(f"admin:django_pgqueue_job_{page}", args=[result.id] if page == "change" else [])
        assert admin.get(url).status_code == 200
    for arguments in (["list"], ["show", result.id], ["list", "--json"], ["show", result.id, "--json"]):
        call_command("pgqueue", *arguments)
        assert result.id in capsys.readouterr().out


@pytest.mark.parametrize("moment", STATUS_TIME_FIELDS)
def test_a_time_zone_needs_no_day_beyond_the_calendar(moment, settings, admin):
    settings.TIME_ZONE = "Pacific/Kiritimati" if moment[0] in "i2" else "Pacific/Niue"
    nothing.enqueue()
    here("UPDATE django_pgqueue_job SET available_at = %s", [moment])

    assert admin.get(reverse("admin:django_pgqueue_job_changelist"), {"status": "pending"}).status_code == 200


@pytest.mark.parametrize("moment", ["infinity", "294276-12-31"])
def test_a_pause_until_such_a_moment_spoils_no_page(moment, admin):
    call_command("pgqueue", "pause", "email")
    here("UPDATE django_pgqueue_pause SET until = %s", [moment])

    for page in ("", "job/", "pause/"):
        assert admin.get(f"/admin/django_pgqueue/{page}").status_code == 200
