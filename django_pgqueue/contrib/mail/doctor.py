"""
For ``pgqueue doctor``: find backends that can't be built, and servers that don't answer. Nothing here contacts one.

The admin's overview shows a silent server too. These checks need production's credentials and database.
The tag ``database`` keeps them out of ``check --deploy``, which a build may run without either.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.apps import apps
from django.core import mail
from django.core.checks import CheckMessage, Error, Info, Tags, Warning, register
from django.db.models import Max, Q
from django.db.models.fields.json import KeyTextTransform
from django.db.models.functions import Now
from django.tasks.exceptions import InvalidTask
from django.utils.module_loading import import_string
from django.utils.translation import gettext

from django_pgqueue import PgQueueBackend
from django_pgqueue.models import Job, JobAttempt

from . import checks, conf, mailer, mailings, privileges
from .checks import PREFIX
from .tasks import send_email

KNOWN_PACKAGES = ("django", "anymail", "django_pgqueue")
RECENT = timedelta(hours=1)  # Older timeouts are not reported.
SEARCHED_ATTEMPTS = 20_000  # the latest of all tasks, because no index has their times
SEARCHED_DONE_JOBS = 20_000  # the newest messages, for the same reason
# A server is silent after this long without an answer, or after the time of that many timeouts if that is shorter.
SILENCE, SILENT_TIMEOUTS = timedelta(minutes=5), 10


@register("pgqueue_doctor", Tags.database, deploy=True)
def check_backends_can_be_built(**kwargs: Any) -> list[CheckMessage]:
    """Django builds a backend only to send mail, and its test runner replaces them all."""
    if checks.check_delivering_backends() or checks.check_queued_aliases():  # These have reported the cause.
        return []
    builders = dict.fromkeys(checks.queued_aliases(), _build_queued)
    builders |= dict.fromkeys(checks.delivering_names(), _build_delivering)
    found: list[CheckMessage] = []
    for name, build in builders.items():
        try:
            build(name)
        except Exception as error:
            text = f"Mail can't be sent here with {name!r}, because its backend raises {type(error).__name__}: {error}"
            if isinstance(error, InvalidTask) or _depends_only_on_settings(name):
                found.append(Error(text, hint="Correct that backend's settings.", id=f"{PREFIX}.E004"))
            else:
                hint = "That is expected if the backend needs a job's tenant. Otherwise, correct it."
                found.append(Info(text, hint=hint, id=f"{PREFIX}.I001"))
    return found


def _depends_only_on_settings(name: str) -> bool:
    """Another backend may take its server from a tenant, and then raise any error here, even one of Django's."""
    return import_string(checks.path_of(name)).__module__.partition(".")[0] in KNOWN_PACKAGES


def _build_queued(name: str) -> None:
    backend: Any = mail.mailers[name]
    if backend.priority is not None:
        mailings.with_priority(send_email, backend.priority)


def _build_delivering(name: str) -> None:
    mailer.delivering_backend(name if conf.uses_mailers() else None)


class Timeout(NamedTuple):
    started_at: datetime
    ended_at: datetime


@register("pgqueue_doctor", "pgqueue_problems", Tags.database, deploy=True)
def check_servers_answer(databases: Sequence[str] | None = None, **kwargs: Any) -> list[CheckMessage]:
    """
    A silent server gets a different message each time (see `timeouts`), so no job fails often enough to be reported.

    This is a warning, which fails ``doctor`` too, so that it can't stop the deploy that corrects the server's address.
    """
    if not apps.is_installed(__package__) or not isinstance(backend := send_email.get_backend(), PgQueueBackend):
        return []
    database = backend.database
    if database not in (databases or ()) or not privileges.can_read(database, JobAttempt._meta.db_table):
        return []
    text = gettext(
        "The mail server of %(name)s isn't answering. Its messages have timed out for at least %(seconds)s seconds, "
        "and none has been sent since."
    )
    hint = gettext("Check its address, your firewall and the provider's status. Waiting mail is sent when it answers.")
    return [
        Warning(
            text % {"name": repr(alias or conf.deliver_with()), "seconds": f"{silence.total_seconds():.0f}"},
            hint=hint,
            id=f"{PREFIX}.W001",
        )
        for alias, silence in _silent_servers(database)
    ]


def _silent_servers(database: str) -> Iterator[tuple[str | None, timedelta]]:
    """Yield each silent server's ``deliver_with``, and the time up to its last timeout for which it was silent."""
    if not (by_alias := _recent_timeouts(database)):
        return
    sent_at = _last_sent_times(database, since=min(each.started_at for found in by_alias.values() for each in found))
    for alias, found in by_alias.items():
        last_sent = sent_at.get(alias, min(found).started_at)
        if timeouts := [each for each in found if each.ended_at > last_sent]:
            silence = max(each.ended_at for each in timeouts) - max(last_sent, min(timeouts).started_at)
            shortest = min(each.ended_at - each.started_at for each in timeouts)
            if silence >= min(SILENCE, SILENT_TIMEOUTS * shortest):
                yield alias, silence


def _recent_timeouts(database: str) -> dict[str | None, list[Timeout]]:
    """Return the timeouts of the messages that are still waiting, by their ``deliver_with``."""
    attempts = JobAttempt.objects.using(database)
    newest_id = attempts.aggregate(id=Max("pk"))["id"] or 0
    rows = attempts.filter(
        Q(error_class="builtins.TimeoutError") | Q(outcome="timeout"),
        pk__gt=newest_id - SEARCHED_ATTEMPTS,
        ended_at__gt=Now() - RECENT,
        job__task_path=send_email.module_path,
        job__finished_at=None,
    )
    by_alias = defaultdict(list)
    for alias, *times in rows.values_list(_deliver_with("job__metadata"), "started_at", "ended_at"):
        by_alias[alias].append(Timeout(*times))
    return by_alias


def _last_sent_times(database: str, since: datetime) -> dict[str | None, datetime]:
    done = Job.objects.using(database).filter(task_path=send_email.module_path, status="done")
    oldest_id = done.order_by("-pk").values_list("pk", flat=True)[SEARCHED_DONE_JOBS - 1 :].first() or 0
    recent = done.filter(pk__gte=oldest_id, finished_at__gt=since)
    return dict(recent.order_by().values_list(_deliver_with("metadata")).annotate(Max("finished_at")))


def _deliver_with(metadata: str) -> KeyTextTransform:
    return KeyTextTransform("deliver_with", metadata)
