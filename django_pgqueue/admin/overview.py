"""
The first page of the app: what is wrong now and how to mend it, then queues, the last hour and day, and workers.

It is the app's index in the admin, so every project has it without any set-up: Django looks there for a template named
after the app, and that template asks `look` what to show.

Each visitor sees what they may see elsewhere: jobs and queues with the permission to view jobs, workers with that to
view workers.

While somebody locks the tables, as a migration may do, each part waits for half a second at most. The page then says
who it is, and shows the parts that can be read.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, cast
from urllib.parse import urlencode

from django.apps import apps
from django.contrib.admin import AdminSite
from django.contrib.admin.sites import all_sites
from django.db import OperationalError, models
from django.http import HttpRequest
from django.urls import NoReverseMatch, reverse
from django.utils.functional import cached_property
from django.utils.translation import gettext

from django_pgqueue import registry
from django_pgqueue.core.formatting import format_count, format_duration
from django_pgqueue.core.queues import worker_name_from_owner
from django_pgqueue.core.states import Status
from django_pgqueue.db.base import is_lock_conflict
from django_pgqueue.functions import ClockTimestamp
from django_pgqueue.models import Job, Pause, Worker
from django_pgqueue.models.managers import jobs_database
from django_pgqueue.models.stats import QueueStats, Stats, TimeStats
from django_pgqueue.problems.detection import problems_in, reading
from django_pgqueue.problems.problem import Link, Problem, Severity
from django_pgqueue.problems.scope import SILENT_AFTER_SECONDS

from . import paused_queues
from .periods import Period, period, quarters_of_day
from .readonly import ReadOnlyAdmin, unsupported_text

REFRESH_SECONDS = 5
SHOWN_WORKERS = 100
SHOWN_JOBS = 3  # of each worker: those that have been running for longest
READ_JOBS = 2_000  # of all running ones, to find these


class ShownProblem(NamedTuple):
    """A sentence about what is wrong, one about how to mend it, and the address of a page that helps."""

    text: str
    remedy: str
    severity: str
    url: str | None


class ShownQueue(NamedTuple):
    stats: QueueStats
    url: str
    blocked_url: str
    failed_url: str
    pause_url: str | None
    due: str
    blocked: str
    oldest: str
    running: str
    slots: str
    done: str
    failed: str
    pauses: list[Pause]


class Figures(NamedTuple):
    hour: Stats
    day: list[TimeStats]
    pauses: list[Pause]


class RunningJob(NamedTuple):
    id: int
    task_name: str
    time: str
    url: str


class ShownWorker(NamedTuple):
    name: str
    url: str
    silent_for: str
    queues: str
    slots: int
    busy: int
    jobs: list[RunningJob]


def look(request: HttpRequest) -> "Overview":
    """Return what the page shows to the visitor who has sent *request*. The blocks of its template share one."""
    known: Overview | None = getattr(request, "_pgqueue_overview", None)
    if known is None:
        site = next(site for site in all_sites if site.name == request.current_app)
        known = request._pgqueue_overview = Overview(request, site)  # type: ignore[attr-defined]
    return known


class Overview:
    """What the page shows. Each part is read from the database when the template asks for it."""

    refresh_seconds = REFRESH_SECONDS

    def __init__(self, request: HttpRequest, site: AdminSite) -> None:
        self._request = request
        self._site = site
        is_ours = site.is_registered(Job)  # a project may have hidden the jobs
        self._database = cast(ReadOnlyAdmin, site.get_model_admin(Job)).database if is_ours else jobs_database(Job)
        self.unsupported = unsupported_text(self._database)

    # Who may do what

    @cached_property
    def shows_jobs(self) -> bool:
        return self._may("view", Job)

    @cached_property
    def shows_workers(self) -> bool:
        return self._may("view", Worker)

    @cached_property
    def may_pause(self) -> bool:
        return self._may("add", Pause)

    def _may(self, what: str, model: type[models.Model]) -> bool:
        if self.unsupported or not self._site.is_registered(model):
            return False
        allows: bool = getattr(self._site.get_model_admin(model), f"has_{what}_permission")(self._request)
        return allows

    # What is wrong

    @cached_property
    def problems(self) -> list[ShownProblem]:
        """The worst comes first. If nothing is wrong, that is said."""
        if not self.shows_jobs:
            return []
        return [
            ShownProblem(text, remedy, severity, self._page_for_visitor(link))
            for _kind, severity, text, remedy, link in self._found
        ]

    @cached_property
    def _found(self) -> list[Problem]:
        queues = self.figures.hour.queues if self.figures else []
        return problems_in(self._database, counted={queue.queue_name: queue.due for queue in queues})

    @property
    def _is_locked(self) -> bool:
        return any(problem.kind == "locked_tables" for problem in self._found)

    @property
    def wrong(self) -> int:
        """How many of the problems are some."""
        return sum(problem.severity in (Severity.ERROR, Severity.WARNING) for problem in self.problems)

    # Queues

    @cached_property
    def figures(self) -> Figures | None:
        """What the queues and periods are made of, ``None`` if somebody locks the tables."""
        return self._read(self._figures)

    def _read(self, read: Callable[[], Any]) -> Any:
        """Return what *read* does, ``None`` if somebody locks the tables."""
        try:
            with reading(self._database):
                return read()
        except OperationalError as error:
            if not is_lock_conflict(error):
                raise
            return None

    def _figures(self) -> Figures:
        hour = Job.objects.db_manager(self._database).stats(hours=1)
        return Figures(hour, quarters_of_day(self._database, hour.times), list(paused_queues.holding(self._database)))

    @property
    def pauses_url(self) -> str | None:
        return self._page("django_pgqueue_pause_changelist", {})

    def queues(self) -> Iterator[ShownQueue]:
        if self.figures is None:
            return
        for queue in self.figures.hour.queues:
            yield ShownQueue(
                stats=queue,
                url=self._list(status=Status.PENDING, queue=queue.queue_name),
                blocked_url=self._list(status=Status.BLOCKED, queue=queue.queue_name),
                failed_url=self._list(status=Status.FAILED, queue=queue.queue_name, since="hour"),
                pause_url=self._page("django_pgqueue_pause_add", {"queue_name": queue.queue_name}),
                due=format_count(queue.due),
                blocked=format_count(queue.blocked),
                oldest="" if queue.oldest_seconds is None else format_duration(queue.oldest_seconds),
                # A worker also claims jobs that do not have a slot yet.
                running=format_count(min(queue.running, queue.slots) if queue.slots else queue.running),
                slots=format_count(queue.slots),
                done=format_count(queue.done),
                failed=format_count(queue.failed),
                pauses=[pause for pause in self.figures.pauses if pause.queue_name == queue.queue_name],
            )

    # The last hour and day

    def periods(self) -> list[Period]:
        if self.figures is None:
            return []
        return [
            period(gettext("Last hour"), self.figures.hour.times),
            period(gettext("Last 24 hours"), self.figures.day),
        ]

    # Workers

    @cached_property
    def workers(self) -> list[ShownWorker] | None:
        """The workers with what they run, ``None`` if somebody locks their table."""
        silence = ClockTimestamp() - models.F("seen_at")
        workers = Worker.objects.using(self._database).annotate(silence=silence).order_by("name")
        jobs = self._running_jobs() if self.shows_jobs and not self._is_locked else ()
        found = self._read(lambda: (list(workers[:SHOWN_WORKERS]), list(jobs)))
        return None if found is None else list(self._with_jobs(*found))

    def _with_jobs(self, workers: list[Any], running_jobs: list[Any]) -> Iterator[ShownWorker]:
        running: dict[str, list[Any]] = {}
        for job in running_jobs:
            running.setdefault(worker_name_from_owner(job.claimed_by), []).append(job)
        for worker in workers:
            jobs = running.pop(worker.name, [])
            seconds = worker.silence.total_seconds()
            yield ShownWorker(
                name=worker.name,
                url=self._url("django_pgqueue_worker_change", args=[worker.pk]),
                silent_for=format_duration(seconds) if seconds > SILENT_AFTER_SECONDS else "",
                queues=worker.queues,
                slots=worker.concurrency,
                busy=min(len(jobs), worker.concurrency),
                jobs=[
                    RunningJob(
                        job.pk,
                        registry.name_of(job.task_path),
                        format_duration((job.read_at - job.claimed_at).total_seconds()),
                        self._url("django_pgqueue_job_change", args=[job.pk]),
                    )
                    for job in jobs[:SHOWN_JOBS]
                ],
            )

    def _running_jobs(self) -> models.QuerySet:
        jobs = Job.objects.using(self._database).filter(status=Status.RUNNING).order_by("claimed_at")
        columns = ("pk", "task_path", "claimed_by", "claimed_at", "read_at")
        return jobs.annotate(read_at=ClockTimestamp()).values_list(*columns, named=True)[:READ_JOBS]

    # Addresses

    def _list(self, **query: str) -> str:
        return self._url("django_pgqueue_job_changelist", query)

    def _page_for_visitor(self, link: Link | None) -> str | None:
        """Return the address of the page that helps, ``None`` if the visitor may not open it."""
        if link is None:
            return None
        model = apps.get_model("django_pgqueue", link.name.split("_")[2])
        return self._page(*link) if self._may("view", model) else None

    def _page(self, name: str, query: dict[str, str]) -> str | None:
        """Return the address of a page, ``None`` if the project has taken it out of its admin."""
        try:
            return self._url(name, query)
        except NoReverseMatch:
            return None

    def _url(self, name: str, query: dict[str, str] | None = None, args: list[Any] | None = None) -> str:
        url = reverse(f"admin:{name}", args=args, current_app=self._site.name)
        return f"{url}?{urlencode(query)}" if query else url
