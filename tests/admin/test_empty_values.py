"""Django prints "None" for a read-only method that returns nothing, so no page may show such a method."""

import pytest
from django.db import connection

from django_pgqueue.db.controls import paused_queues
from django_pgqueue.models import Effect, Job, Pause, Schedule, Worker
from tests.support.admin.pages import OVERVIEW, text_of, without_tags
from tests.support.features.monitoring import make_worker
from tests.support.features.schedules import make_schedule
from tests.support.jobs import make_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

CREATE = {
    Effect: lambda: Effect.objects.create(key="charge", status="unknown"),
    Job: make_job,
    Pause: lambda: paused_queues.pause(connection, "default", "email", "ann"),
    Schedule: lambda: make_schedule(is_enabled=False),
    Worker: lambda: make_worker(turned_at=None),
}


@pytest.mark.parametrize("model", CREATE)
def test_a_missing_value_is_not_shown_as_none(admin, model):
    CREATE[model]()
    list_url = f"{OVERVIEW}{model._meta.model_name}/"

    for url in (list_url, f"{list_url}{model.objects.get().pk}/change/"):
        assert "None" not in without_tags(text_of(admin.get(url))), url
