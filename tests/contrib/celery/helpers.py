from contextlib import contextmanager

from django.db.models.functions import Now

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app.models import Mark
from tests.support.helpers import receiving

TASKS = "tests.contrib.celery.project.tasks"


def marks(**conditions):
    return list(Mark.objects.filter(**conditions).order_by("pk").values_list("note", flat=True))


def job_of(result):
    return Job.objects.get(job_key=result.id)


def run_all():
    """Run jobs until none is waiting, regardless of delays."""
    for _ in range(20):
        if not Job.objects.filter(status__in=["pending", "blocked"]).update(available_at=Now()):
            return
        run_jobs()
    raise AssertionError(list(Job.objects.values_list("status", "last_error")))


@contextmanager
def recording(signal):
    """Collect the keyword arguments with which Celery's *signal* is sent in the block."""
    calls = []
    with receiving(signal, lambda **kwargs: calls.append(kwargs)):
        yield calls
