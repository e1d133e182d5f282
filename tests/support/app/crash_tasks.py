"""A task that kills its process on every attempt, and one that is still running whenever that happens."""

import os
import signal
import time

from django_pgqueue import task
from django_pgqueue.models import Job

from .models import Mark


@task(max_attempts=4, takes_context=True)
def run_out_of_memory(context, *, kills_worker):
    """Wait until the task of every claimed job has started, and kill the process."""
    _mark_start(context)
    _wait_until(lambda: all(map(_has_started, Job.objects.filter(status="running"))))
    if kills_worker:
        os.killpg(0, signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


@task(max_attempts=4, takes_context=True)
def outlast(context):
    """Run until `run_out_of_memory` has failed permanently."""
    _mark_start(context)
    _wait_until(Job.objects.filter(task_path=run_out_of_memory.module_path, status="failed").exists)


def _mark_start(context):
    Mark.objects.create(note=f"{context.task_result.job_id} {context.attempt}")


def _has_started(job):
    return Mark.objects.filter(note=f"{job.pk} {job.attempts}").exists()


def _wait_until(condition):
    while not condition():
        time.sleep(0.02)
