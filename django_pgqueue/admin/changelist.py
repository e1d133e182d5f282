"""
The list of jobs, made for tables of any size: its counts are limited, and it is sorted as an index is.

The list of all jobs begins with those that matter now: what has been running for longest, and what failed in the last
24 hours. The newest jobs follow. Pending and blocked jobs are listed in the order in which they will run.

A count stops at COUNTED_ROWS. The tabs above the list have the number of jobs in each status. Done and blocked jobs are
counted among the newest NEWEST_ROWS jobs, the others by their indexes. A number that may be too low has a plus sign,
and a zero that may be wrong is not shown.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import timedelta
from enum import Enum, auto
from functools import cached_property
from typing import Any, NamedTuple, cast

from django.contrib.admin import SimpleListFilter
from django.contrib.admin.views.main import ALL_VAR, PAGE_VAR, SEARCH_VAR, ChangeList
from django.core.paginator import EmptyPage, Page, Paginator
from django.db import connections, models, transaction
from django.db.models.expressions import Combinable
from django.db.models.functions import Now
from django.http import HttpRequest
from django.utils.formats import number_format
from django.utils.translation import gettext

from django_pgqueue.core.formatting import AtLeast, capped, format_count
from django_pgqueue.core.states import Status
from django_pgqueue.db.base import PLANNER_SETTINGS_SQL, Connection, execute, fetch
from django_pgqueue.functions import ClockTimestamp

from . import search
from .filters import with_status
from .job_detail import LANE_PREFIX

COUNTED_ROWS = 10_000
NEWEST_ROWS = 10_000
URGENT_ROWS = 15  # of each kind: so the newest jobs are on the first page, too
BIG_COLUMNS = ("args", "kwargs", "return_value")  # up to 1 MB each
EVERYWHERE_VAR = "everywhere"  # in the URL: search all jobs, not only the newest

# The orders of the indexes. By the primary key, a query would read all jobs that were done since. Few jobs run.
ORDERS: dict[Any, list[str | Combinable]] = {
    Status.PENDING: ["queue_name", "-priority", "available_at", "pk"],
    Status.BLOCKED: ["lane", "status", models.F("priority") * -1, "pk"],
    Status.RUNNING: ["claimed_at", "pk"],
    Status.FAILED: ["-finished_at", "-pk"],
}

# Without an order the planner may hope to find enough jobs at the beginning of the table, where all are done.
# The last three columns are about the newest jobs. Their subquery has no condition on the status, so that the planner
# always reads them by the primary key.
COUNT_SQL = """
SELECT (SELECT count(*) FROM (
           SELECT FROM django_pgqueue_job WHERE status = 'pending' ORDER BY queue_name LIMIT %(counted)s
       ) AS pending) AS pending,
       (SELECT count(*) FROM (
           SELECT FROM django_pgqueue_job WHERE status = 'running' ORDER BY lease_until LIMIT %(counted)s
       ) AS running) AS running,
       (SELECT count(*) FROM (
           SELECT FROM django_pgqueue_job WHERE status = 'failed' ORDER BY finished_at DESC LIMIT %(counted)s
       ) AS failed) AS failed,
       (SELECT count(*) FROM (
           SELECT FROM django_pgqueue_job WHERE status = 'held' LIMIT %(counted)s
       ) AS held) AS held,
       (SELECT count(*) FROM (
           SELECT FROM django_pgqueue_job WHERE status = 'cancelled' LIMIT %(counted)s
       ) AS cancelled) AS cancelled,
       count(*) AS newest,
       count(*) FILTER (WHERE status = 'blocked') AS blocked,
       count(*) FILTER (WHERE status = 'done') AS done
  FROM (
    SELECT status
      FROM django_pgqueue_job
     ORDER BY id DESC
     LIMIT %(newest)s
  ) AS newest
"""
INDEXED = (Status.PENDING, Status.RUNNING, Status.FAILED, Status.HELD, Status.CANCELLED)


class Tab(NamedTuple):
    """One tab above the list. *number* is empty if it is not known."""

    label: str
    number: str
    url: str
    is_current: bool


class Access(Enum):
    """How the jobs of a list are found."""

    RANGE = auto()  # they stand together in an index
    AMONG_FEW = auto()  # an index finds them, and not many others
    NEWEST = auto()  # by a search of the newest jobs
    EVERYWHERE = auto()  # by a search of all jobs


def count_in(parts: Iterable[models.QuerySet], statuses: Collection[str]) -> tuple[int, int]:
    """Count the jobs of all *parts*, and those of them that have one of *statuses*; each up to COUNTED_ROWS."""
    total = wanted = 0
    for part in parts:
        # Once there are enough, it only matters whether this part has any.
        if found := search.count(part.order_by(), max(1, COUNTED_ROWS - total)):
            total += found
            wanted += search.count(part.order_by().filter(status__in=statuses), COUNTED_ROWS - wanted)
        if wanted == COUNTED_ROWS:
            break
    return capped(total, COUNTED_ROWS), capped(wanted, COUNTED_ROWS)


def status_counts(connection: Connection) -> dict[str, int]:
    """Return how many jobs of each status there are. A number that may be too low is an `AtLeast`."""
    parameters = {"counted": COUNTED_ROWS, "newest": NEWEST_ROWS}
    pending, running, failed, held, cancelled, newest, *others = fetch(connection, COUNT_SQL, parameters)[0]
    of_newest = AtLeast if newest >= NEWEST_ROWS else int
    unindexed = [status for status in Status if status not in INDEXED]
    return {
        **{
            status: capped(count, COUNTED_ROWS)
            for status, count in zip(INDEXED, (pending, running, failed, held, cancelled), strict=True)
        },
        **{status: of_newest(count) for status, count in zip(unindexed, others, strict=True)},
    }


def urgent_ids(jobs: models.QuerySet) -> list[int]:
    """Return the ids of the jobs that matter now, in the order in which to show them."""
    running = jobs.filter(status=Status.RUNNING).order_by("claimed_at")
    failed = jobs.filter(status=Status.FAILED, finished_at__gt=Now() - timedelta(days=1)).order_by(
        "-finished_at", "-pk"
    )
    return [pk for urgent in (running, failed) for pk in urgent.values_list("pk", flat=True)[:URGENT_ROWS]]


def access_for(jobs: models.QuerySet, query: Mapping[str, Any]) -> Access:
    """Return how to find those of *jobs* that the *query* of a URL asks for."""
    status, term = query.get("status"), query.get(SEARCH_VAR, "").strip()
    filters = {name for name, value in query.items() if value} - {"status", PAGE_VAR, ALL_VAR, EVERYWHERE_VAR}
    has_index = status in (*INDEXED, Status.BLOCKED)
    if (has_index and not filters) or (status == Status.PENDING and filters == {"queue"}):
        return Access.RANGE
    if not (status or filters) or is_id(term) or term.startswith(LANE_PREFIX) or filters & {"error", "fingerprint"}:
        return Access.AMONG_FEW
    if has_index:
        # Rows that lie far apart take longer than those of a slice, unless the index has all that the filters read.
        is_covered = status == Status.FAILED and filters <= {"queue", "task", "since"}
        few = search.SLICE_ROWS if is_covered else min(search.SLICE_ROWS, COUNTED_ROWS)
        if search.count(jobs.filter(with_status(query["status"])).order_by(*ORDERS.get(status, ())), few + 1) <= few:
            return Access.AMONG_FEW
    return Access.EVERYWHERE if EVERYWHERE_VAR in query else Access.NEWEST


def is_id(term: str) -> bool:
    return term.isascii() and term.isdigit() and len(term) <= 19


class CappedPaginator(Paginator):
    """
    Counts no further than *limit*. The jobs with *first_ids* come before all others.

    A range of an index is counted there. Other jobs take longer to find, so the count and the page share what is found.
    """

    limit = COUNTED_ROWS
    first_ids: Sequence[int] = ()
    access = Access.AMONG_FEW

    @cached_property
    def count(self) -> int:
        return search.count(self._rows, self.limit) if self.access is Access.RANGE else len(self._found.ids)

    def page(self, number: Any) -> Page:
        number = self.validate_number(number)
        first = (number - 1) * self.per_page
        return Page(self.rows(first, first + self.per_page), number, self)

    def rows(self, first: int, end: int) -> list[Any]:
        """Return the rows from *first* up to *end* in the list, by their ids."""
        ids = self._ids(end)[first:]
        places = {pk: place for place, pk in enumerate(ids)}
        return sorted(self._rows.filter(pk__in=ids), key=lambda row: places[row.pk])

    def all_ids(self) -> list[int] | None:
        """Return the ids of all rows that match, ``None`` if there may be more than the list has."""
        if self.access in (Access.NEWEST, Access.EVERYWHERE):
            return None if self.is_capped else self._found.ids
        ids = search.first_ids(self._rows, self.limit + 1)
        return ids if len(ids) <= self.limit else None

    def _ids(self, end: int) -> list[int]:
        end = min(end, self.limit)
        found = search.first_ids(self._rows, end) if self.access is Access.RANGE else self._found.ids[:end]
        return list(dict.fromkeys([*self.first_ids, *found]))[:end]

    @cached_property
    def _found(self) -> search.Found:
        if self.access is Access.AMONG_FEW:
            return search.Found(search.first_ids(self._rows, self.limit))
        return search.search(self._rows, self.limit, everywhere=self.access is Access.EVERYWHERE)

    @property
    def is_partial(self) -> bool:
        """Whether older jobs may match than were searched."""
        return self.access is Access.NEWEST and self._found.is_partial

    @property
    def _rows(self) -> models.QuerySet:
        return cast(models.QuerySet, self.object_list)

    @property
    def is_capped(self) -> bool:
        """Whether there may be more rows than were counted."""
        return self.count >= self.limit or self.is_partial

    def validate_number(self, number: Any) -> int:
        try:
            return super().validate_number(number)
        except EmptyPage:
            # There may be rows beyond those that were counted, so show the last page instead of an error.
            if self.is_capped and int(number) > self.num_pages:
                return self.num_pages
            raise


class JobChangeList(ChangeList):
    """Reads no big columns, and sorts only as an index does, whatever the URL asks for."""

    preserved_filters: str

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Django would reverse a URL for each link, and resolve it again to add these: a third of what a row takes.
        self._way_back, self.preserved_filters = self.preserved_filters, ""

    def url_for_result(self, result: models.Model) -> str:
        before, _, after = self._url_of_job_zero.rpartition("/0/")
        return f"{before}/{result.pk}/{after}?{self._way_back}".removesuffix("?")

    @cached_property
    def _url_of_job_zero(self) -> str:
        return super().url_for_result(self.model(pk=0))

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> models.QuerySet:
        rows = super().get_queryset(request, exclude_parameters).defer(*BIG_COLUMNS)
        return rows.annotate(read_at=ClockTimestamp())

    def get_ordering(self, request: HttpRequest, queryset: models.QuerySet) -> list[str | Combinable]:
        is_of_lane = self.query.strip().startswith(LANE_PREFIX)
        return ORDERS.get(Status.BLOCKED if is_of_lane else self.params.get("status"), ["-pk"])

    def get_filters_params(self, params: Any = None) -> dict[str, Any]:
        return {name: value for name, value in super().get_filters_params(params).items() if name != EVERYWHERE_VAR}

    def search_on(self) -> dict[str, str] | None:
        """Return how many jobs were *searched*, and the *url* that searches all; ``None`` if no job was left out."""
        if not self._paginator.is_partial:
            return None
        return {"searched": format_count(search.SLICE_ROWS), "url": self.get_query_string({EVERYWHERE_VAR: "1"})}

    def get_results(self, request: HttpRequest) -> None:
        with self._planned():
            super().get_results(request)
        self.page_num = min(self.page_num, self.paginator.num_pages)
        if not self.multi_page or (self.show_all and self.can_show_all):
            # Django has set a queryset that would search again, without a limit.
            self.result_list = self._paginator.rows(0, self.result_count)
        # Not if digits are grouped, because Django would take the plus sign for a digit.
        if self.paginator.is_capped and number_format(self.result_count).isdigit():
            self.result_count = AtLeast(self.result_count)

    def parts(self, jobs: models.QuerySet) -> Iterator[models.QuerySet]:
        """Yield *jobs*, which match the filters, in parts that are quick to read; the newest first."""
        with self._planned():
            ids = self._paginator.all_ids()
        if ids is None:
            yield from (jobs.filter(piece.ids) for piece in search.slices(jobs))
        else:
            yield jobs.filter(pk__in=ids)

    def count(self, jobs: models.QuerySet, statuses: Collection[str]) -> tuple[int, int]:
        """Count *jobs*, which match the filters, and those of them that have one of *statuses*."""
        if self._paginator.access is not Access.RANGE:
            return count_in(self.parts(jobs), statuses)
        with self._planned():
            count = capped(search.count(jobs, COUNTED_ROWS), COUNTED_ROWS)
        return count, count if self.params["status"] in statuses else 0

    def tabs(self) -> Iterator[Tab]:
        """Yield a tab for all jobs and one for each status. They have numbers if there is no other filter."""
        current = self.params.get("status")
        others = [spec for spec in self._active_filters() if spec.parameter_name != "status"]
        counts = {} if others or self.query else status_counts(connections[self.root_queryset.db])
        yield Tab(gettext("All"), "", self.get_query_string(remove=["status", "p"]), current is None)
        for status in Status:
            if status == Status.BLOCKED and current != status and not counts.get(status):
                continue  # most projects have no jobs with keys
            url = self.get_query_string({"status": status.value}, remove=["p"])
            yield Tab(str(status.label), _number(counts.get(status)), url, current == status)

    def conditions(self) -> list[tuple[str, str]]:
        """Return what the list is filtered by, as pairs of a title and a value to show."""
        found = []
        for spec in self._active_filters():
            labels = {name: str(label) for name, label in spec.lookup_choices}
            value = str(spec.value())
            found.append((str(spec.title), labels.get(value, value)))
        return [*found, *([(gettext("search"), self.query)] if self.query else [])]

    @property
    def _paginator(self) -> CappedPaginator:
        return cast(CappedPaginator, self.paginator)

    def _planned(self) -> AbstractContextManager[None]:
        """The planner believes that few blocked jobs have a lane, and would read and sort them all."""
        return _off_an_index(self.queryset.db) if self.params.get("status") == Status.BLOCKED else nullcontext()

    def _active_filters(self) -> list[SimpleListFilter]:
        return [spec for spec in cast(list[SimpleListFilter], self.filter_specs) if spec.value() is not None]


@contextmanager
def _off_an_index(alias: str) -> Iterator[None]:
    with transaction.atomic(alias):
        execute(connections[alias], PLANNER_SETTINGS_SQL)
        yield
        transaction.set_rollback(True, alias)  # the settings would last to the end of an atomic request


def _number(count: int | None) -> str:
    if count is None or (count == 0 and isinstance(count, AtLeast)):
        return ""
    return format_count(count)
