"""For ``pgqueue doctor``: list the project's Celery settings and tasks that behave differently on this queue."""

import weakref
from collections.abc import Callable, Iterator
from typing import Any

from celery import Celery, Task, signals
from celery.app import defaults
from celery.bootsteps import Step
from django.apps import apps
from django.core.checks import CheckMessage, Error, Info, Warning, register
from django.db import DatabaseError
from kombu.utils.imports import symbol_by_name

from . import beat
from .beat_import import import_periodic_tasks
from .checks import PREFIX, missing_queues, untranslatable
from .conf import Options, get_options, is_broker, loaded_app

MAX_NAMES = 10

# The settings that have no effect, and what to use instead.
IGNORED_SETTINGS = {
    ("worker_concurrency", "worker_pool", "worker_autoscaler"): "Use runworker --processes N --concurrency 1.",
    ("worker_max_tasks_per_child",): "Use runworker --max-jobs.",
    ("worker_max_memory_per_child",): "Use runworker --max-memory.",
    ("worker_soft_shutdown_timeout",): "Use runworker --grace.",
    ("worker_prefetch_multiplier",): "Workers prefetch only short jobs.",
    ("worker_send_task_events", "task_send_sent_event"): "There are no events, so Flower shows nothing. Use the admin.",
    ("worker_log_format", "worker_task_log_format", "worker_redirect_stdouts_level"): "Use Django's LOGGING.",
    ("worker_direct", "worker_state_db", "worker_consumer"): "They need Celery's own worker.",
}
UNSENT_SIGNALS = (
    "celeryd_init",
    "celeryd_after_setup",
    "worker_init",
    "worker_before_create_process",
    "worker_ready",
    "worker_shutting_down",
    "worker_shutdown",
    "heartbeat_sent",
    "setup_logging",
    "after_setup_logger",
    "after_setup_task_logger",
    "task_rejected",
    "task_unknown",
    "beat_init",
)
# Which tasks differ, and how.
TASK_DIFFERENCES: list[tuple[Callable[[Task], Any], str]] = [
    (lambda task: task.rate_limit, "rate_limit applies to all workers together, not to each"),
    (lambda task: task.acks_late, "with acks_late, a task whose process dies runs again, up to five times"),
    (
        lambda task: task.acks_late and not task.acks_on_failure_or_timeout,
        "a failure or time limit makes a dead letter, even without acks_on_failure_or_timeout",
    ),
    (lambda task: getattr(task, "retry_on_worker_lost", False), "retry_on_worker_lost has no effect; use acks_late"),
    (lambda task: task.serializer != "json", "arguments that aren't JSON can't be edited in the admin"),
    (lambda task: task.Strategy != Task.Strategy, "a custom Strategy isn't used, so batches don't work"),
]


@register("pgqueue_doctor", deploy=True)
def list_differences(**kwargs: Any) -> list[CheckMessage]:
    if not apps.is_installed("django_pgqueue.contrib.celery"):
        return []
    try:
        app, options = loaded_app(), get_options()
    except Exception as error:
        return [Error(f"The Celery tasks cannot be loaded, so none of them runs: {error!r}", id=f"{PREFIX}.E004")]
    found = [*_broker(app, options), *_settings(app), *_tasks(app, options), *_signals(), *_bootsteps(app)]
    return found + list(_schedules(app, options)) if is_broker(app) and options.schedules else found


def _broker(app: Celery, options: Options) -> Iterator[CheckMessage]:
    if not is_broker(app):
        yield Info(
            f"The Celery app {app.main!r} doesn't send tasks to this queue, and workers don't run its beat entries.",
            hint="Set its broker_url to 'pgqueue://'. If this is the wrong app, set PGQUEUE_CELERY_APP.",
            id=f"{PREFIX}.I001",
        )
    if app.conf.task_always_eager:
        yield Info("task_always_eager is set, so Celery tasks run at once and create no jobs.", id=f"{PREFIX}.I002")
    is_for_redis = {"priority_steps", "queue_order_strategy"} & set(app.conf.broker_transport_options or ())
    has_priorities = is_for_redis or any(task.priority for task in app.tasks.values())
    if has_priorities and "reverse_priority" not in (app.conf.broker_transport_options or ()):
        yield Warning(
            "Celery tasks with a higher priority run first, as on RabbitMQ. On Redis, 0 runs first.",
            hint="Set broker_transport_options['reverse_priority'] to True if you come from Redis, otherwise to False.",
            id=f"{PREFIX}.W005",
        )


def _settings(app: Celery) -> Iterator[CheckMessage]:
    for names, hint in IGNORED_SETTINGS.items():
        if changed := [name for name in names if app.conf.get(name) != defaults.DEFAULTS.get(name)]:
            yield Info(f"These Celery settings have no effect: {', '.join(changed)}.", hint=hint, id=f"{PREFIX}.I003")


def _tasks(app: Celery, options: Options) -> Iterator[CheckMessage]:
    tasks = {name: task for name, task in sorted(app.tasks.items()) if not name.startswith("celery.")}
    for applies_to, difference in TASK_DIFFERENCES:
        if names := [name for name, task in tasks.items() if applies_to(task)]:
            yield Info(f"For {_listed(names)}: {difference}.", id=f"{PREFIX}.I004")
    for name, task in tasks.items():
        if (queue := getattr(task, "queue", None)) and missing_queues({getattr(queue, "name", queue)}, options):
            yield Warning(
                f"Sending the Celery task {name} will fail, because its queue {queue!r} isn't allowed.",
                hint=f"Add it to TASKS[{options.backend!r}]['QUEUES'].",
                id=f"{PREFIX}.W003",
            )


def _signals() -> Iterator[CheckMessage]:
    for name in UNSENT_SIGNALS:
        receivers = [receiver for _, reference in getattr(signals, name).receivers if (receiver := _live(reference))]
        modules = {getattr(receiver, "__module__", None) or repr(receiver) for receiver in receivers}
        if foreign := sorted(module for module in modules if not module.startswith(("celery.", "django_pgqueue."))):
            yield Warning(
                f"Celery's signal {name} is never sent, but it has receivers in {_listed(foreign)}.",
                hint="To initialize a worker process, use worker_process_init. Configure logs with Django's LOGGING.",
                id=f"{PREFIX}.W006",
            )


def _live(reference: Any) -> Any:
    return reference() if isinstance(reference, weakref.ReferenceType) else reference


def _bootsteps(app: Celery) -> Iterator[CheckMessage]:
    started = [step for step in map(symbol_by_name, app.steps["worker"]) if _does_more_than_init(step)]
    if names := sorted(step.__name__ for step in (*started, *map(symbol_by_name, app.steps["consumer"]))):
        yield Warning(
            f"These Celery bootsteps are never started: {_listed(names)}.",
            hint="Use worker_process_init. For a liveness probe, use `manage.py pgqueue_health`.",
            id=f"{PREFIX}.W007",
        )


def _does_more_than_init(step: Any) -> bool:
    return hasattr(step, "start") or step.create is not Step.create


def _schedules(app: Celery, options: Options) -> Iterator[CheckMessage]:
    for name, fields in beat.entries_of(app).items():
        try:
            beat.translate(app, fields, options)
            if fields["task"] not in app.tasks:
                raise beat.Untranslatable(f"No Celery task is registered as {fields['task']!r}.")
        except beat.Untranslatable as error:
            yield untranslatable(name, error)
    if apps.is_installed("django_celery_beat"):
        try:
            names = [each.name for each in import_periodic_tasks(dry_run=True) if each.outcome != "skipped"]
        except DatabaseError:  # `check --deploy` may run without a database
            return
        if names:
            yield Warning(
                f"These periodic tasks of django-celery-beat don't run: {_listed(names)}.",
                hint="Run `manage.py pgqueue_import_beat`.",
                id=f"{PREFIX}.W008",
            )


def _listed(names: list[str]) -> str:
    rest = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
    return ", ".join(names[:MAX_NAMES]) + rest
