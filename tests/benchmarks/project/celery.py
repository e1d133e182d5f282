"""The Celery app and its tasks, for Celery's own worker and for the bridge. `systems.Celery` explains the settings."""

import gc
import os
import time

from celery import Celery, signals
from django.conf import settings

from ..record import record
from . import work

app = Celery("benchmarks", broker=os.environ["BENCH_BROKER"])
app.conf.update(task_ignore_result=True, worker_enable_remote_control=False, worker_disable_rate_limits=True)
if settings.DATABASES["default"]["CONN_MAX_AGE"]:
    app.conf["CELERY_DB_REUSE_MAX"] = 1_000_000
if settings.OPTIONS.get("freeze"):
    signals.worker_before_create_process.connect(lambda **kwargs: gc.freeze(), weak=False)


@app.task
def noop(number):
    record(number)


@app.task
def read_and_save(number):
    work.read_and_save(number)


@app.task
def read_and_sleep(number):
    work.read_and_sleep(number)


@app.task(priority=6)  # With Redis, 0 is the highest priority.
def send_mail(number):
    work.send_mail(number)


@app.task
def read_wait_save(number):
    with work.recorded_at_end(number):
        counter = work.read_and_release(number)
        time.sleep(work.WAIT_SECONDS)
        work.save_and_release(counter)


@app.task
def use_libraries(number):
    work.use_libraries(number)


BY_SHAPE = {
    "plain": noop,
    "orm": read_and_save,
    "orm-sleep": read_and_sleep,
    "mail": send_mail,
    "io": read_wait_save,
    "libraries": use_libraries,
}
