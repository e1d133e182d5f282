"""
The rows of the table: the ways to create a job.

Some need an earlier step, such as a job that is done or a stored schedule. `Way.prepare` takes it, so that a check can
pause the task or fill its limit between that step and `Way.create`.
"""

import json

from django.db.models import F
from django.db.models.functions import Now

from django_pgqueue.models import DeferredCall, Job, LaneCall, Schedule, ScheduleProgress
from tests.support.features.schedules import RARELY, make_tick
from tests.support.helpers import run_sql, wait_until

from . import journal
from .cells import TASKS_MODULE, pgqueue


class Way:
    name = ""
    is_direct = True  # Whether `create` is the project's own call. Otherwise `prepare` is, and others do the rest.
    tables_with_code = ()  # They hold arguments that are written in the project's code.

    def prepare(self, cell, call):
        pass

    def create(self, cell, calls):
        """Create the jobs in the order of *calls*. They may appear a little later."""
        for call in calls:
            self.create_one(cell, call)

    def create_one(self, cell, call):
        raise NotImplementedError

    def name_for_commands(self, task):
        return task.module_path


class Enqueue(Way):
    name = "enqueue"

    def create_one(self, cell, call):
        cell.task.enqueue(*call)


class EnqueueMany(Way):
    name = "enqueue_many"

    def create(self, cell, calls):
        cell.task.enqueue_many([list(call) for call in calls])


class Deferred(Way):
    """The call waits for a job that has its key and awaits a retry. It becomes a job when that one ends."""

    name = "deferred_call"
    is_direct = False

    def prepare(self, cell, call):
        holder = _run_once(cell.task.using(job_key=call.name, max_attempts=2), call.earlier, "retry_later", "pending")
        cell.helper_ids.append(holder.pk)
        cell.task.using(job_key=None if cell.task.job_key else call.name, if_exists="replace").enqueue(*call)
        assert DeferredCall.objects.filter(job_key=call.name).exists()

    def create_one(self, cell, call):
        holder = Job.objects.filter(pk__in=cell.helper_ids, job_key=call.name)
        wait_until(lambda: holder.cancel() or holder.get().finished_at, "the job with the key to be cancelled")
        cell.wait_for(call)


class DeclaredSchedule(Way):
    """`tasks` declares a schedule for each call. Workers store it, so its jobs have a renamed task's new name."""

    name = "declared_schedule"
    is_direct = False
    tables_with_code = ("django_pgqueue_declaration", "django_pgqueue_schedule")

    def create_one(self, cell, call):
        planned = ScheduleProgress.objects.filter(
            schedule__name=call.name, planned_for=F("schedule__changed_at"), next_at__gt=Now()
        )
        wait_until(planned.exists, "a worker to plan the schedule")
        make_tick(call.name)
        wait_until(planned.exists, "a worker to handle the tick")


class StoredSchedule(DeclaredSchedule):
    name = "stored_schedule"
    tables_with_code = ()

    def prepare(self, cell, call):
        Schedule.for_task(cell.task, call.name, every=RARELY, args=list(call)).save()


class Sql(Way):
    """*options* are further parameters of the function. A callable gets the call."""

    name = "sql"

    def __init__(self, **options):
        self._options = options

    def create_one(self, cell, call):
        options = {name: value(call) if callable(value) else value for name, value in self._options.items()}
        named = "".join(f", {name} => %s" for name in options)
        run_sql(
            f"SELECT pgqueue_enqueue(%s, %s::jsonb{named})",
            [cell.task.module_path, json.dumps(call), *options.values()],
        )


class Command(Way):
    name = "command"

    def create_one(self, cell, call):
        pgqueue("enqueue", cell.task.module_path, "--args", json.dumps(call))


class Handler(Way):
    """The cell's task is the handler of another, which always fails."""

    name = "handler"
    is_direct = False

    def prepare(self, cell, call):
        cell.helper_ids.append(cell.sibling("_failing").using(run_after="1h").enqueue(*call).job_id)

    def create(self, cell, calls):
        Job.objects.filter(pk__in=cell.helper_ids, args__0__in=[call.name for call in calls]).run_now()


class RunAgain(Way):
    name = "run_again"
    is_direct = False

    def prepare(self, cell, call):
        cell.helper_ids.append(_run_once(cell.task, call, "", "done").pk)

    def create_one(self, cell, call):
        Job.objects.get(pk__in=cell.helper_ids, args__0=call.name).run_again()


class EditAndRequeue(Way):
    """The edit changes the arguments from which the keys are made."""

    name = "edit_and_requeue"
    is_direct = False

    def prepare(self, cell, call):
        _run_once(cell.task, call.earlier, "fail", "failed")

    def create_one(self, cell, call):
        cell.jobs(call.earlier).get().edit_and_requeue(call._asdict())


class Celery(Way):
    """`tasks` translates the column's options into Celery's."""

    name = "celery"

    def create_one(self, cell, call):
        has_handler = "on_dead_letter" in cell.column.options
        errback = cell.task.app.tasks[f"{TASKS_MODULE}.celery_errback"].si(call.name) if has_handler else None
        cell.task.apply_async(list(call), link_error=errback)

    def name_for_commands(self, task):
        return task.name


def _run_once(task, call, step, status):
    """Let a worker give a job one attempt, which doesn't count toward the task's rate limit. Return the job."""
    journal.tell(call.name, step)
    job_id = task.using(expires=task.expires and "1d").enqueue(*call).job_id
    jobs = Job.objects.filter(pk=job_id, attempts=1, status__in=[status, "blocked"])
    job = wait_until(jobs.first, f"{call.name} to be {status}")
    LaneCall.objects.filter(lane=job.lane).delete()
    return job


WAYS = (
    Enqueue(),
    EnqueueMany(),
    Deferred(),
    DeclaredSchedule(),
    StoredSchedule(),
    Sql(),
    Command(),
    Handler(),
    RunAgain(),
    EditAndRequeue(),
    Celery(),
)
