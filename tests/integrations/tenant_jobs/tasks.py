from django.conf import settings
from django.db import connection
from django.dispatch import receiver
from django.tasks.signals import task_finished, task_started

from django_pgqueue import once, task
from tests.support.app.models import Mark


@task(job_key="{name}")
def plain(name):
    Mark.objects.create(note=f"{name} plain")


@task(atomic=True)
def atomic(name):
    once(f"{name}:charge", Mark.objects.count)
    Mark.objects.create(note=f"{name} atomic")


@task
async def asynchronous(name):
    await Mark.objects.acreate(note=f"{name} async")
    await follow_up.aenqueue(name)


@task
def follow_up(name):
    Mark.objects.create(note=f"{name} follow-up")


@task(takes_context=True, backoff=0)
def retried(context, name):
    if context.attempt == 1:
        context.update_job(metadata={"replaced": True})
        raise ValueError("The first attempt fails.")
    Mark.objects.create(note=f"{name} retry")


@task
def kind_of_tenant():
    if settings.TENANT_PACKAGE == "django_pgschemas":
        from django_pgschemas import get_current_schema

        return type(get_current_schema()).__name__
    return type(connection.tenant).__name__


@receiver([task_started, task_finished])
def note_signal(signal, task_result, **kwargs):
    if task_result.task.name == "plain":
        Mark.objects.create(note=f"{task_result.args[0]} {'started' if signal is task_started else 'finished'}")
