"""Copy the periodic tasks of django-celery-beat to native schedules, which can then be edited in the admin."""

from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple

from celery import Celery, schedules
from django.apps import apps
from django.conf import settings
from django.utils import timezone
from kombu.utils import json as kombu_json

from django_pgqueue.models import Schedule

from . import beat
from .conf import Options, get_options, loaded_app


class Imported(NamedTuple):
    name: str
    outcome: Literal["imported", "skipped", "untranslatable"]
    detail: str


def import_periodic_tasks(*, dry_run: bool) -> Iterator[Imported]:
    """Create a schedule for each periodic task that has none of its name. Neither kind of row is ever changed."""
    app, options = loaded_app(), get_options()
    declared = beat.entries_of(app)
    existing = Schedule.objects.using(options.task_backend.database).filter(backend=options.backend)
    model: Any = apps.get_app_config("django_celery_beat").get_model("PeriodicTask")
    for row in model.objects.order_by("name"):
        if row.name in declared and not row.enabled:
            yield Imported(row.name, "skipped", beat.DISABLED_HINT)
        elif row.name in declared:
            yield _report_declared(app, row.name, declared[row.name], options)
        elif row.name == beat.CLEANUP:
            yield Imported(row.name, "skipped", "With the current result settings, Celery needs no cleanup.")
        elif existing.filter(name=row.name).exists():
            yield Imported(row.name, "skipped", "A schedule with this name exists.")
        else:
            try:
                schedule = _translate(app, row, options)
            except (TypeError, ValueError) as error:
                yield Imported(row.name, "untranslatable", f"{error}{'' if row.enabled else ' It is disabled.'}")
                continue
            if not dry_run:
                schedule.save(using=existing.db)
            yield Imported(row.name, "imported", f"{schedule.timing.words}{'' if row.enabled else ', disabled'}")


def _report_declared(app: Celery, name: str, fields: Mapping[str, Any], options: Options) -> Imported:
    try:
        beat.check_entry(app, name, fields, options)
    except beat.Untranslatable as error:
        return Imported(name, "untranslatable", f"It is in beat_schedule, but workers can't run it. {error}")
    if not options.schedules:
        detail = "It is in beat_schedule, which workers ignore while broker_transport_options['schedules'] is False."
        return Imported(name, "skipped", detail)
    return Imported(name, "skipped", "Workers take it from beat_schedule.")


def _translate(app: Celery, row: Any, options: Options) -> Schedule:
    if row.task not in app.tasks:
        raise beat.Untranslatable(f"No Celery task is registered as {row.task!r}.")
    if row.one_off or row.clocked_id:
        raise beat.Untranslatable("It runs only once. Send it with apply_async(eta=...).")
    if row.expires or (row.start_time and row.start_time > timezone.now()):
        raise beat.Untranslatable("It has a start or end time, which schedules don't have.")
    given = {"queue": row.queue, "exchange": row.exchange, "routing_key": row.routing_key, "priority": row.priority}
    call_options = {name: value for name, value in given.items() if value not in (None, "")}
    call_options["headers"] = {**_parse(row, "headers", dict), "periodic_task_name": row.name}
    if row.expire_seconds:
        call_options["expires"] = row.expire_seconds
    fields = {"task": row.task, "args": _parse(row, "args", list), "kwargs": _parse(row, "kwargs", dict)}
    task, args, kwargs, timing = beat.translate(
        app, fields | {"schedule": _when(row), "options": call_options}, options
    )
    if row.crontab_id and getattr(settings, "DJANGO_CELERY_BEAT_TZ_AWARE", True):
        timing["timezone"] = str(row.crontab.timezone)
    return Schedule.for_task(task, row.name, args=args, kwargs=kwargs, overlap=True, is_enabled=row.enabled, **timing)


def _when(row: Any) -> Any:
    if not row.crontab_id:
        return row.schedule
    fields = ("minute", "hour", "day_of_week", "day_of_month", "month_of_year")
    try:
        return schedules.crontab(**{name: getattr(row.crontab, name) for name in fields})
    except schedules.ParseException as error:
        raise beat.Untranslatable(f"Its crontab is invalid: {error}.") from error


def _parse(row: Any, field: str, kind: type) -> Any:
    try:
        value = kombu_json.loads(getattr(row, field) or "null")
    except ValueError as error:
        raise beat.Untranslatable(f"Its {field} are not valid JSON: {error}.") from error
    if value and not isinstance(value, kind):
        raise beat.Untranslatable(f"Its {field} must be a JSON {'array' if kind is list else 'object'}.")
    return value or kind()
