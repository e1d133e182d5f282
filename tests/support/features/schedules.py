"""Helpers for testing schedules: workers that declare them, and ticks that are due."""

from contextlib import ExitStack
from datetime import timedelta
from types import SimpleNamespace

from django_pgqueue import schedule
from django_pgqueue.db.declarations import declare
from django_pgqueue.db.workers import WorkerReport, delete_worker, report_worker
from django_pgqueue.models import Job, Schedule, ScheduleProgress
from django_pgqueue.schedules import declared
from django_pgqueue.worker.maintenance.burst_scheduler import BurstScheduler
from django_pgqueue.worker.maintenance.scheduler import Scheduler
from tests.support.app.tasks import nothing
from tests.support.helpers import run_sql, worker_config, worker_session

MINUTE = timedelta(minutes=1)
RARELY = timedelta(days=300)  # so that no tick becomes due during a test
RARELY_SECONDS = int(RARELY.total_seconds())


def definition(task=nothing, expression=None, **options):
    """Return the columns of a schedule declared in code. It ticks rarely unless *options* say otherwise."""
    before = dict(declared)
    if expression is None:
        options.setdefault("every", RARELY)
    try:
        schedule(*([] if expression is None else [expression]), **options, name="passing")(task)
        return declared["passing"].definition(max_attempts=5)
    finally:
        declared.clear()
        declared.update(before)


class SchedulingWorker:
    """A worker's scheduler with its own session. Its code declares *definitions*, by name."""

    def __init__(self, name, definitions=None, *, is_complete=True, **config):
        self.name = name
        self._stack = ExitStack()
        self.session = self._stack.enter_context(worker_session())
        config = worker_config(**config)
        self.child = SimpleNamespace(  # always idle
            wake=lambda: None, held_count=lambda: 0, vitals=lambda: SimpleNamespace(idle_since=float("inf"))
        )
        self.scheduler = (
            BurstScheduler(config, name, self.session, lambda: [self.child])
            if config.burst
            else Scheduler(config, name, self.session)
        )
        self.report()
        if definitions is not None:
            self.declare(definitions, is_complete=is_complete)

    def __enter__(self):
        return self

    def __exit__(self, *exc_info):
        self._stack.close()

    def report(self):
        report = WorkerReport(self.name, "host", 1, "default", "*", '{"named": [], "excluded": []}', 4, 0.0)
        report_worker(self.session.connection, report)

    def declare(self, definitions, *, is_complete=True):
        declare(self.session.connection, self.name, definitions, is_complete=is_complete)

    def shut_down(self):
        """Deregister, as a worker does when it stops."""
        self.scheduler.end()
        delete_worker(self.session.connection, self.name)

    def miss_heartbeats(self):
        """Appear dead to other workers, as if killed or suspended."""
        run_sql("UPDATE django_pgqueue_worker SET seen_at = seen_at - interval '1 min' WHERE name = %s", [self.name])

    def work(self):
        """Run the scheduler until it is idle, and return the seconds until its next step."""
        before = 0.0
        for _ in range(2_000):
            pause = self.scheduler.run_once()
            if before and pause:  # after a change there is one pause
                return pause
            before = pause
        raise AssertionError("the scheduler never becomes idle")


def make_schedule(using=None, **columns):
    """Create a schedule as an operator would in the admin."""
    values = {"backend": "default", "queue_name": "default", "task_path": nothing.module_path, "name": "by hand"}
    timing = {} if "expression" in columns else {"every_seconds": 60}
    return Schedule.objects.db_manager(using).create(**values | timing | columns)


def make_tick(name, *, ago=timedelta(0)):
    """Set the schedule's next tick to the latest one that is at least *ago* in the past, and return it."""
    chosen = Schedule.objects.get(name=name)
    [(now,)] = run_sql("SELECT clock_timestamp()")
    tick = chosen.timing.latest(chosen.timing.next(now - ago - timedelta(days=800)), now - ago)
    ScheduleProgress.objects.filter(schedule=chosen).update(next_at=tick)
    return tick


def progress(name):
    return ScheduleProgress.objects.get(schedule__name=name)


def jobs():
    return Job.objects.order_by("pk")
