"""How the admin's forms read the periods and times that an operator types."""

from datetime import UTC, datetime, timedelta
from html import unescape

import pytest
from django.utils import timezone

from django_pgqueue.models import Job, TaskPause
from django_pgqueue.overrides import list_overrides
from tests.support.admin.pages import LIST, messages_of, run_action, text_of
from tests.support.app.tasks import add
from tests.support.jobs import make_job, make_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def pause_task(client, text):
    response = client.post(f"{LIST}tasks/pause/", {"task": add.module_path, "duration": text}, follow=True)
    return response, [each.until for each in TaskPause.objects.all()]


def override(client, text):
    data = {"group": "limit:a", "max_running": 0, "duration": text}
    return client.post(f"{LIST}groups/override/", data, follow=True), [each.until for each in list_overrides()]


def spread(client, text):
    """Of two jobs, the second is due after half of the period."""
    response = run_action(client, "requeue", *make_jobs(2, "failed"), spread=text, confirmed="yes")
    times = sorted(job.available_at for job in Job.objects.filter(status="pending"))
    return response, [times[1] + (times[1] - times[0])] if times else []


def unit_warnings(response):
    return [(level, text.partition(": ")[2]) for level, text in messages_of(response) if "unit" in text]


each_form = pytest.mark.parametrize("submit", [pause_task, override, spread])


@each_form
def test_a_number_alone_means_seconds_and_causes_a_warning(admin, submit):
    response, [end] = submit(admin, " 7200 ")

    assert round((end - timezone.now()) / timedelta(hours=1)) == 2
    assert unit_warnings(response) == [
        ("warning", "7200 has no unit, so it was read as seconds. Add a unit, as in 30m or 2h.")
    ]


@each_form
@pytest.mark.parametrize("text", ["2h", "7200s", ""])
def test_other_periods_cause_no_warning(admin, submit, text):
    response, [_] = submit(admin, text)

    assert unit_warnings(response) == []


def test_a_spread_of_zero_needs_no_unit(admin):
    response, _ = spread(admin, "0")

    assert messages_of(response) == [("success", "2 jobs were requeued.")]


@each_form
@pytest.mark.parametrize(
    ("text", "error"),
    [("zwei", "Jahren sein, nicht 'zwei'."), ("-1", "nicht '-1'."), ("1800000000", "wie eine Unix-Zeit aus.")],
)
def test_errors_and_units_are_translated(admin, settings, submit, text, error):
    settings.LANGUAGE_CODE = "de"

    response, ends = submit(admin, text)

    page = unescape(text_of(response))
    assert ends == []
    assert error in page and "m (Minuten)" in page and " must be " not in page


@pytest.mark.parametrize(
    ("language", "text", "time"),
    [
        ("de", "17.05.2090 09:30", datetime(2090, 5, 17, 7, 30, tzinfo=UTC)),
        ("de", "5.6.2090 09:30:15", datetime(2090, 6, 5, 7, 30, 15, tzinfo=UTC)),
        ("de", "17.05.2090", datetime(2090, 5, 16, 22, tzinfo=UTC)),
        ("de", "2090-05-17 09:30", datetime(2090, 5, 17, 7, 30, tzinfo=UTC)),
        ("ru", "17.05.2090 09:30", datetime(2090, 5, 17, 7, 30, tzinfo=UTC)),
        ("de", "17.05.2020 09:30", None),
        ("de", "26.03.2090 02:30", None),  # The clocks change.
        ("ru", "17.05.60 09:30", None),
        ("en", "17.05.2090 09:30", None),
        *((language, "05/06/2090", None) for language in ("de", "en", "fr")),
    ],
)
def test_a_new_time_may_have_dots_where_the_language_uses_them(admin, settings, language, text, time):
    settings.LANGUAGE_CODE, settings.TIME_ZONE = language, "Europe/Berlin"
    job = Job.objects.get(pk=make_job().pk)

    response = admin.post(f"{LIST}{job.pk}/reschedule/", {"when": text})

    assert (response.status_code, Job.objects.get().available_at) == ((302, time) if time else (200, job.available_at))
