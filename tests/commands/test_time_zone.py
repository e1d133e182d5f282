"""Text is in the project's time zone, and JSON in UTC."""

import pytest

from django_pgqueue.testing import run_jobs
from tests.support.app.worker_tasks import fail


@pytest.mark.django_db
@pytest.mark.parametrize(("command", "zone"), [("list", "+0900"), ("show {id}", "+09:00"), ("stats", "JST")])
def test_only_text_is_in_the_projects_time_zone(pgqueue, settings, command, zone):
    settings.TIME_ZONE = "Asia/Tokyo"
    result = fail.enqueue("wrong")
    run_jobs()
    pgqueue("requeue", result.id)
    arguments = command.format(id=result.id).split()

    text, document = pgqueue(*arguments), pgqueue(*arguments, "--json")

    assert zone in text
    assert "+00" not in text
    assert "+09" not in document
