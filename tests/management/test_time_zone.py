"""Text is in the project's time zone, and JSON in UTC."""

import json

import pytest
from django.core.management import CommandError, call_command

from django_pgqueue.testing import run_jobs
from tests.support.app.worker_tasks import fail
from tests.support.features.schedules import make_schedule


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


@pytest.mark.django_db(transaction=True)
def test_a_pause_is_described_in_the_projects_time_zone(pgqueue, settings, capsys):
    settings.TIME_ZONE = "Asia/Tokyo"

    paused = pgqueue("pause", "default", "--for", "1h", "--by", "anna")
    with pytest.raises(CommandError) as refused:
        pgqueue("resume", "default", "--by", "ben")
    with pytest.raises(SystemExit):  # there is no worker
        call_command("pgqueue_health")

    assert [text.count("JST") for text in (paused, str(refused.value), capsys.readouterr().out)] == [2, 2, 2]
    assert json.loads(pgqueue("pause", "--json"))[0]["until"].endswith("Z")


@pytest.mark.django_db
def test_the_next_run_is_listed_in_the_projects_time_zone(pgqueue, settings):
    settings.TIME_ZONE = "Asia/Tokyo"
    make_schedule(expression="0 1 * * *")

    assert "T10:00:00+09:00" in pgqueue("schedules")
    assert json.loads(pgqueue("schedules", "--json"))[0]["next"].endswith("T01:00:00+00:00")
