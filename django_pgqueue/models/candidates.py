"""
Find the jobs of a queryset through the partial indexes, so that the other done jobs aren't read.

The planner doesn't do that by itself: ``status IN (…)`` matches no partial index, and for ``ORDER BY id LIMIT …`` it
prefers the primary key. Commands, actions and the admin filter jobs as usual, and read them in one of two ways:

- `through_indexes`, for one statement about all of them, such as a count.
- `Candidates`, to go through them in the order of their IDs.
"""

import re
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Self, TypeVar

from django.apps import apps
from django.core.exceptions import EmptyResultSet
from django.db import OperationalError, connections, models

from django_pgqueue.core.states import Status
from django_pgqueue.db import done_jobs
from django_pgqueue.db.base import fetch, sqlstate_of

from . import conditions
from .conditions import Jobs
from .slices import MAX_ID, first_ids, whole_table
from .statuses import in_statuses, index_scans

MAX_KEPT_IDS = 100_000  # of jobs that aren't done
MAX_TASKS = 50  # Each step reads the index of done jobs once for each.

# Only a bitmap scan can combine several indexes.
BITMAP_SETTINGS_SQL = "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = on; SET LOCAL jit = off"
TIMEOUT_SQL = "SELECT setting::float8 / 1000 FROM pg_settings WHERE name = 'statement_timeout'"

T = TypeVar("T")


@contextmanager
def through_indexes(jobs: Jobs) -> Iterator[Jobs]:
    """Yield *jobs*, without their order, to be read in the block. Don't filter them further, and write nothing."""
    jobs = jobs.order_by()
    if (ids := conditions.listed_ids(jobs)) is not None:
        yield conditions.by_ids(jobs, ids)
    elif conditions.has_selective_index(jobs) or conditions.tasks_if_done(jobs) is None:
        yield jobs
    else:
        with index_scans(jobs.db, BITMAP_SETTINGS_SQL):
            yield jobs.filter(in_statuses(conditions.possible_statuses(jobs)))


def not_done(jobs: Jobs) -> Jobs:
    return jobs.filter(status__in=sorted(conditions.possible_statuses(jobs) - {Status.DONE}))


def without_done_index(jobs: Jobs) -> Jobs:
    """Return *jobs* that have no `Candidates` such that the planner won't read all done jobs for a few of them."""
    return conditions.without_status_indexes(jobs) if Status.DONE in conditions.possible_statuses(jobs) else jobs


def uses_projects_index(jobs: models.QuerySet) -> bool:
    """Return whether *jobs* may be done, and the planner would use an index that the project has added."""
    if Status.DONE not in conditions.possible_statuses(jobs) or conditions.has_selective_index(jobs):
        return False
    try:
        sql, parameters = jobs.values("pk").query.get_compiler(jobs.db).as_sql()
    except EmptyResultSet:
        return False
    with connections[jobs.db].cursor() as cursor:
        cursor.execute(f"EXPLAIN (FORMAT YAML) {sql}", parameters)
        names = re.findall(r'Index Name: "(.*)"', cursor.fetchone()[0])
    tables = [model._meta for model in apps.get_app_config("django_pgqueue").get_models()]
    ours = {index.name for table in tables for index in (*table.indexes, *table.constraints)}
    return any(not (name in ours or name.endswith("_pkey")) for name in names)


def newest_done_jobs(using: str) -> dict[str, int] | None:
    """Return the ID of each task's newest done job, by its path, or ``None`` while the index is missing."""
    if not done_jobs.is_indexed(connections[using]):
        return None
    with index_scans(using):
        return done_jobs.newest_by_task(connections[using])


class Candidates:
    """
    The IDs that *jobs* can have, in order. Callers apply the filters to them with `conditions.by_ids`.

    Done jobs are read step by step, from the index by task or from the failed attempts. The indexes of the other
    statuses aren't in the order of the IDs, so reading them for each step would be quadratic. They are read once, in
    one statement, which also finds a job that is moving from one of them to another.

    After MAX_KEPT_IDS of those, or a statement timeout, every remaining ID of the table is a candidate.
    """

    def __init__(self, jobs: models.QuerySet, *, newest_first: bool) -> None:
        self._jobs = jobs
        self._sign = -1 if newest_first else 1
        self._paths = conditions.tasks_if_done(jobs)
        self._attempt = None if self._paths == set() else conditions.required_attempt(jobs)
        self._first_position, self._last_position = sorted(map(self._position, conditions.id_bounds(jobs)))
        self._kept: list[int] | None = None
        self._has_kept_all = True
        self.reads_table = False
        if (listed := conditions.listed_ids(jobs)) is not None:
            self._kept, self._paths, self._attempt = sorted(listed, key=self._position), set(), None
        elif conditions.possible_statuses(jobs) <= {Status.DONE}:
            self._kept = []

    @classmethod
    def of(cls, jobs: models.QuerySet, *, newest_first: bool = False) -> Self | None:
        """Return the candidates for *jobs*, or ``None`` if no index helps, or the planner needs no help."""
        if conditions.has_selective_index(jobs) and conditions.listed_ids(jobs) is None:
            return None
        found = cls(jobs, newest_first=newest_first)
        if found._paths == set() or found._attempt is not None:
            return found
        is_indexed = found._paths and len(found._paths) <= MAX_TASKS and done_jobs.is_indexed(connections[jobs.db])
        return found if is_indexed else None

    def after(self, job_id: int | None, count: int) -> list[int]:
        """Return the next *count* IDs after *job_id*, or from the start. There are fewer only at the end."""
        position = max(-MAX_ID if job_id is None else self._position(job_id), self._first_position - 1)
        return [pk for pk in self._next(position * self._sign, count) if self._position(pk) <= self._last_position]

    def _next(self, start: int, count: int) -> list[int]:
        if not self.reads_table:
            if (ids := unless_timed_out(self._jobs.db, lambda: self._from_indexes(start, count))) is not None:
                return ids
            self.reads_table = True
        return first_ids(self._beyond(whole_table(self._jobs), "pk", start), count)

    def _from_indexes(self, start: int, count: int) -> list[int] | None:
        if self._attempt is not None:
            return self._with_attempt(self._attempt, start, count)
        # This comes first, so that a job that finishes in between is found twice rather than never.
        others = self._not_done(start, count)
        return None if others is None else sorted({*others, *self._done(start, count)}, key=self._position)[:count]

    def _with_attempt(self, condition: models.Q, start: int, count: int) -> list[int]:
        attempts = apps.get_model("django_pgqueue", "JobAttempt").objects.using(self._jobs.db).filter(condition)
        with index_scans(self._jobs.db):
            return list(self._beyond(attempts, "job_id", start).values_list("job_id", flat=True).distinct()[:count])

    def _not_done(self, start: int, count: int) -> list[int] | None:
        if self._kept is None:
            # With the plain ID, the planner could read the primary key instead.
            jobs = not_done(self._jobs).annotate(pgqueue_position=models.F("pk") * self._sign)
            with through_indexes(jobs.filter(pgqueue_position__gt=self._position(start))) as rows:
                positions = rows.order_by("pgqueue_position").values_list("pgqueue_position", flat=True)
                positions.query.standard_ordering = True  # undoes a reverse(), which order_by() does not
                found = list(positions[:MAX_KEPT_IDS])
            self._has_kept_all = len(found) < MAX_KEPT_IDS
            self._kept = [position * self._sign for position in dict.fromkeys(found)]  # A join may repeat a job.
        index = bisect_right(self._kept, self._position(start), key=self._position)
        ids = self._kept[index : index + count]
        return ids if self._has_kept_all or len(ids) == count else None

    def _done(self, start: int, count: int) -> list[int]:
        if not self._paths:
            return []
        with index_scans(self._jobs.db):
            return done_jobs.ids_beyond(connections[self._jobs.db], self._paths, start, count, below=self._sign < 0)

    def _position(self, job_id: int) -> int:
        return job_id * self._sign

    def _beyond(self, rows: models.QuerySet, column: str, start: int) -> models.QuerySet:
        if self._sign < 0:
            return rows.filter(**{f"{column}__lt": start}).order_by(f"-{column}")
        return rows.filter(**{f"{column}__gt": start}).order_by(column)


def unless_timed_out(using: str, read: Callable[[], T]) -> T | None:
    """Return the result of *read*, or ``None`` if it exceeds ``statement_timeout``. It must use a savepoint."""
    began = time.monotonic()
    try:
        return read()
    except OperationalError as error:
        seconds = time.monotonic() - began
        # A statement that somebody has cancelled has the same code.
        if sqlstate_of(error) == "57014" and 0 < fetch(connections[using], TIMEOUT_SQL, {})[0][0] <= seconds:
            return None
        raise
