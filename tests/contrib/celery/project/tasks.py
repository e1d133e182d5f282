"""Ordinary Celery tasks. Nothing here knows about django_pgqueue."""

import os
import signal
import time
from pathlib import Path

from celery import Task, shared_task, signals
from celery.exceptions import Ignore, Reject, Retry, SoftTimeLimitExceeded
from django.db import connection, transaction
from django.views.decorators.debug import sensitive_variables

from tests.support.app.models import Mark

from .app import app

process = {}


def mark(note, made_by=""):
    Mark.objects.create(note=note, made_by=made_by)


@signals.worker_process_init.connect
def remember_start(**kwargs):
    process["pid"] = os.getpid()


@signals.worker_process_shutdown.connect
def mark_exit(pid, **kwargs):
    mark("worker_process_shutdown", str(pid == process["pid"]))


@signals.task_prerun.connect
@signals.task_success.connect
@signals.task_retry.connect
@signals.task_failure.connect
@signals.task_postrun.connect
def mark_signal(signal, sender, **kwargs):
    if isinstance(sender, Hooks):
        mark(signal.name, "hooks")


class Hooks(Task):
    def __call__(self, *args, **kwargs):
        mark(f"call {self.request.retries}", "hooks")
        return super().__call__(*args, **kwargs)

    def before_start(self, *args):
        mark("before_start", "hooks")

    def on_retry(self, error, *args):
        mark(f"on_retry {error!r}", "hooks")

    def on_success(self, value, *args):
        mark(f"on_success {value}", "hooks")

    def on_failure(self, error, *args):
        mark(f"on_failure {error!r}", "hooks")

    def after_return(self, state, *args):
        mark(f"after_return {state}", "hooks")


@shared_task(bind=True, base=Hooks, autoretry_for=[ConnectionError], max_retries=1, default_retry_delay=0)
def with_hooks(self, failures):
    if self.request.retries < failures:
        raise ConnectionError("down")
    return self.request.retries


@shared_task
def add(x, y):
    return x + y


@shared_task
def total(numbers):
    return sum(numbers)


@shared_task
def note(text, password=None):
    mark(text)


@shared_task
def show(*args, **kwargs):
    return repr((args, kwargs))


@shared_task
def render(context):
    return context


class ClassBased(Task):
    name = "class_based"

    def run(self, value):
        return value


app.register_task(ClassBased())


@shared_task
@sensitive_variables("card")
def charge(order_id, card):
    raise ValueError(f"declined {card}")


@shared_task(bind=True, autoretry_for=[ConnectionError])
@sensitive_variables("card")
def charge_with_retries(self, order_id, card):
    raise ValueError(f"declined {card}")


@shared_task(base=Hooks)
@sensitive_variables("card")
def charge_with_hooks(order_id, card, context=None):
    raise ValueError(f"declined {card}")


class ClassBasedCharge(Task):
    name = "class_based_charge"

    @sensitive_variables("card")
    def run(self, order_id, card):
        raise ValueError(f"declined {card}")


app.register_task(ClassBasedCharge())


@shared_task
def fail(*args):
    raise ValueError("wrong")


@shared_task
def errback(request, error, traceback):
    mark(f"errback {type(error).__name__}")


@shared_task(bind=True, name="mail.send")
def send_mail(self):
    info = self.request.delivery_info
    return [self.name, info["routing_key"], info["priority"], getattr(self.request, "tenant", None)]


@shared_task(bind=True)
def describe_request(self):
    return {name: getattr(self.request, name, None) for name in ("id", "retries", "celery_beat_task", "tenant")}


@shared_task(bind=True, max_retries=None)
def count_down(self, left, **options):
    with transaction.atomic():
        mark("rolled back" if left else "committed")
        if left:
            self.retry(args=[left - 1], **{"countdown": 0, **options})
    return self.request.retries


@shared_task(bind=True, max_retries=1)
def retry_without_raising(self):
    if not self.request.retries:
        self.retry(countdown=0, throw=False)
    mark(f"run {self.request.retries}")


@shared_task(bind=True)
def replace_in_transaction(self):
    with transaction.atomic():
        self.replace(add.s(1, 2) | add.s(3))


@shared_task(bind=True)
def send_and_roll_back(self):
    with transaction.atomic():
        show.delay(task_id=self.request.id)
        raise ValueError("wrong")


@shared_task
def raise_control(name, *args):
    raise {"Ignore": Ignore, "Reject": Reject, "Retry": Retry, "SystemExit": SystemExit}[name](*args)


@shared_task(bind=True, acks_late=True)
def reject(self, always):
    if always or not self.request.delivery_info["redelivered"]:
        raise Reject("not now", requeue=True)
    return "redelivered"


@shared_task
def fail_until(text):
    return Mark.objects.get(note=text).note


@shared_task(rate_limit="120/m")
def limited():
    return time.time()


@shared_task
def now():
    return time.time()


@shared_task(soft_time_limit=1)
def outlast_soft_limit():
    try:
        time.sleep(600)
    except SoftTimeLimitExceeded:
        mark("cleaned up")
        return "interrupted"


@shared_task
def sleep(seconds):
    time.sleep(seconds)


@signals.task_failure.connect
def mark_time_limit(sender, exception, **kwargs):
    if sender.name == sleep.name:
        mark(type(exception).__name__, "time limit")


def _wait_for_lock(key):
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock_shared(%s)", [key])


@shared_task(bind=True)
def wait_at_barrier(self, key):
    self.update_state(state="PROGRESS", meta={"done": 1})
    mark("early")
    _wait_for_lock(key)


@shared_task(bind=True, acks_late=True)
def wait_at_barrier_acks_late(self, key):
    mark("late")
    _wait_for_lock(key)
    return self.request.delivery_info["redelivered"]


@shared_task
def ignore_interruptions():
    mark("stubborn")
    while True:
        try:
            time.sleep(600)
        except BaseException:
            continue


@shared_task(bind=True)
def use_the_process(self, value):
    """Do what only a task with a process of its own can."""
    self.value = value
    received = []
    signal.signal(signal.SIGUSR2, lambda *args: received.append("signal"))
    signal.raise_signal(signal.SIGUSR2)
    time.sleep(0.05)
    return [self.value, received, process["pid"] == os.getpid(), self.app.conf.has_run_bootstep]


@shared_task
def wait_for_subtask():
    add.delay(1, 1).get()


@shared_task(bind=True, throws=(LookupError,))
def sell(self, retries=0):
    if self.request.retries < retries:
        self.retry(exc=KeyError("reserved"), countdown=0)
    raise KeyError("sold out")


@shared_task(rate_limit="1/s")
def send_code():
    return "sent"


@shared_task
def repeat(text, times):
    return text * times


@shared_task
def fork():
    """Return the number of sessions of this process and a forked one. A call must not leave one open either."""
    show.delay()
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        try:
            os.write(writer, str(_session()).encode())
            connection.close()
        finally:
            os._exit(0)
    os.close(writer)
    os.waitpid(pid, 0)
    with os.fdopen(reader) as pipe:
        return len({int(pipe.read()), _session()})


def _session():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]


@shared_task(bind=True)
def wait_for_file(self, folder, ending):
    """Run no query, and end when the test says so."""
    if not self.request.retries:
        Path(folder, ending).touch()
        while not Path(folder, "end").exists():
            time.sleep(0.01)
        Path(folder, ending).unlink()
        if ending == "retry":
            self.retry(countdown=0)
        if ending == "failure":
            raise ValueError("wrong")
    Path(folder, f"after {ending}").touch()


@shared_task
def touch(path):
    Path(path).touch()


@shared_task(bind=True)
def import_rows(self):
    with transaction.atomic():
        self.update_state(state="PROGRESS")


@shared_task
def store_pending(task_id):
    """Do what a receiver of ``before_task_publish`` does, so that a task has a result before it starts."""
    with transaction.atomic():
        app.backend.store_result(task_id, None, "PENDING")


@shared_task
def read_tenant():
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('app.tenant', true)")
        return cursor.fetchone()[0]


@shared_task(ignore_result=True)
def note_session():
    was_closed = connection.connection is None
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('lock_timeout'), current_setting('enable_seqscan'), pg_backend_pid()")
        mark(repr((was_closed, *cursor.fetchone())))
        cursor.execute("SET lock_timeout = 77; SET search_path = pg_catalog; SET default_transaction_read_only = on")
