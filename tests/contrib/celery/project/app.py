import os

from celery import Celery, bootsteps

app = Celery("project", include=["tests.contrib.celery.project.tasks"])
app.conf.update(
    broker_url=os.environ.get("TEST_BROKER_URL", "pgqueue://"),
    result_backend="django-db",
    result_expires=None,
    task_routes={"mail.*": {"queue": "email"}},
    timezone="Europe/Berlin",
)
if "TEST_BEAT" in os.environ:
    app.conf.beat_schedule = {
        "often": {"task": "tests.contrib.celery.project.tasks.note", "schedule": 1, "args": ["tick"]}
    }


class InitStep(bootsteps.Step):
    """Acts in its constructor, like the bootstep of django-structlog."""

    def __init__(self, parent, **kwargs):
        parent.app.conf.has_run_bootstep = True


app.steps["worker"].add(InitStep)
