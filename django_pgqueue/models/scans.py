"""
Search jobs from the newest to the oldest, in parts that are each quick to read.

A part consists of `Candidates` if an index finds those, and is otherwise a slice of the table.
"""

from collections.abc import Callable, Iterator
from math import inf
from typing import NamedTuple

from django.db import models

from django_pgqueue.core import clock
from django_pgqueue.core.states import Status

from . import conditions, slices
from .candidates import Candidates, uses_projects_index, without_done_index
from .statuses import index_ranges, index_scans

STEP_ROWS = 10_000  # in a part that consists of candidates, or after which the time is checked
ROWS_PER_LOOKUP = 4  # Reading this many consecutive rows costs about as much as looking up one by its ID.


class Reach(NamedTuple):
    """
    How far to search: SLICE_ROWS jobs, or *everywhere*, for at most about *seconds*.

    Jobs above *last_id* are left out, unless the search isn't *everywhere* and can cover them all anyway.
    """

    everywhere: bool = False
    last_id: int | None = None
    seconds: float = inf


NEWEST, EVERYWHERE = Reach(), Reach(everywhere=True)


class SearchResult(NamedTuple):
    """
    The matching *ids* in list order. If *is_partial*, jobs that were not searched may also match.

    If older jobs were left out, a search can continue with *next_id*.
    """

    ids: list[int]
    is_partial: bool = False
    next_id: int | None = None


class _Part(NamedTuple):
    jobs: models.QuerySet
    size: int
    next_id: int | None  # None if this is the last part


# Returns the IDs of the newest matches in a part, up to a limit.
Finder = Callable[[models.QuerySet, int | None], list[int]]


def _newest(jobs: models.QuerySet, limit: int | None) -> list[int]:
    return slices.first_ids(jobs.order_by("-pk"), limit)


def newest_ids(jobs: models.QuerySet, limit: int) -> list[int]:
    """Return the newest *limit* IDs of *jobs*, however old they are."""
    if conditions.required_attempt(jobs) is None and uses_projects_index(jobs.order_by("-pk")[:limit]):
        return _newest(jobs, limit)
    if Candidates.of(jobs) is not None:
        return scan(jobs, limit, EVERYWHERE).ids
    recent = scan(jobs, limit, NEWEST)
    # One statement reads the whole table faster than slices do.
    return _newest(without_done_index(jobs), limit) if recent.is_partial else recent.ids


def scan(jobs: models.QuerySet, limit: int | None, reach: Reach, find: Finder = _newest) -> SearchResult:
    """Return up to *limit* of the matches that *find* sees in *jobs*, newest first."""
    deadline, lowest_id = clock.now() + reach.seconds, conditions.id_bounds(jobs)[0]
    # Finding the candidates reads the whole backlog, which an ordinary list does only for a task.
    candidates = Candidates.of(jobs, newest_first=True) if reach.everywhere or conditions.names_a_task(jobs) else None
    if not reach.everywhere and reach.last_id is not None and _fit_one_slice(jobs, candidates):
        reach = NEWEST
    ids: list[int] = []
    searched = 0
    for part in _parts(jobs, candidates, limit, reach, are_rows_cheap=find is _newest):
        ids += find(part.jobs, None if limit is None else limit - len(ids))
        searched += part.size
        if len(ids) == limit:
            is_continued = reach.everywhere and reach.last_id is not None
            return SearchResult(ids, True, ids[-1] - 1) if is_continued else SearchResult(ids)
        if part.next_id is None or part.next_id < lowest_id:
            break
        if clock.now() >= deadline or (searched >= slices.SLICE_ROWS and not reach.everywhere):
            return SearchResult(ids, is_partial=True, next_id=part.next_id)
    return SearchResult(ids, is_partial=reach.last_id is not None)


def _fit_one_slice(jobs: models.QuerySet, candidates: Candidates | None) -> bool:
    if candidates is None:
        return slices.slice_from(jobs, None, slices.SLICE_ROWS).next_id is None
    return len(candidates.after(None, slices.SLICE_ROWS + 1)) <= slices.SLICE_ROWS


def _parts(
    jobs: models.QuerySet, candidates: Candidates | None, limit: int | None, reach: Reach, *, are_rows_cheap: bool
) -> Iterator[_Part]:
    """Yield consecutive parts of *jobs*. The caller stops after one that has no *next_id*."""
    last_id = reach.last_id
    slice_rows = slices.SLICE_ROWS if reach.seconds == inf else min(slices.SLICE_ROWS, STEP_ROWS)
    if candidates is None and last_id is None and reach.everywhere and conditions.has_selective_index(jobs):
        yield _Part(without_done_index(jobs), 0, None)
    if candidates is not None and limit is not None and _has_large_backlog(jobs):
        # The newest jobs often fill a list, and then the backlog needn't be read.
        yield (part := _slice_of_table(jobs, last_id, slice_rows))._replace(size=0)
        last_id = part.next_id
    size = min(limit or STEP_ROWS, STEP_ROWS)
    while True:
        if candidates is None or candidates.reads_table:
            part = _slice_of_table(jobs, last_id, slice_rows)
        else:
            ids = candidates.after(None if last_id is None else last_id + 1, size + 1)
            are_dense = len(ids) > STEP_ROWS and ids[0] - ids[-1] < ROWS_PER_LOOKUP * STEP_ROWS
            if are_dense and are_rows_cheap and reach.everywhere:
                part = _slice_of_table(jobs, ids[0], slice_rows)
            else:
                part = _Part(conditions.by_ids(jobs, ids[:size]), size, ids[size] if len(ids) > size else None)
        yield part
        last_id, size = part.next_id, STEP_ROWS


def _slice_of_table(jobs: models.QuerySet, last_id: int | None, size: int) -> _Part:
    piece = slices.slice_from(jobs, last_id, size)
    return _Part(conditions.without_status_indexes(jobs).filter(piece.ids), size, piece.next_id)


def _has_large_backlog(jobs: models.QuerySet) -> bool:
    """Return whether more than a slice of jobs are in one of the statuses of *jobs*, apart from done ones."""
    table = slices.whole_table(jobs).order_by()
    if not (statuses := sorted(conditions.possible_statuses(jobs) - {Status.DONE, Status.RUNNING})):
        return False
    with index_scans(jobs.db):
        ranges = (table.filter(each.condition) for status in statuses for each in index_ranges(status, jobs.db))
        return any(slices.count(rows, slices.SLICE_ROWS + 1) > slices.SLICE_ROWS for rows in ranges)
