"""Search jobs from the newest to the oldest, until a list is full or the search has gone far enough."""

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from django.db import models

from django_pgqueue.core import clock
from django_pgqueue.core.states import Status
from django_pgqueue.models.statuses import index_ranges, index_scans

from . import table
from .analysis import Analysis, analyze, without_last_error
from .hints import analyzed_by_ids, without_done_index
from .reader import Part, Reader, is_dense
from .strategies import Strategy, choose

STEP_ROWS = 10_000  # in a part that consists of candidates, or after which the time is checked
DENSE_SHARE = 1 / 4  # Reading four consecutive rows costs about as much as looking up one by its ID.


class Reach(NamedTuple):
    """How far to search: SLICE_ROWS jobs, or *everywhere*, for at most about *seconds*."""

    everywhere: bool = False
    seconds: float = inf
    continued_at: int | None = None  # the *next_id* of an earlier search
    likely_last_id: int | None = None  # A search of SLICE_ROWS jobs starts here, unless it can cover them all anyway.


NEWEST, EVERYWHERE = Reach(), Reach(everywhere=True)


class SearchResult(NamedTuple):
    """The matching *ids* in list order. If *is_partial*, others may match too. Older ones start with *next_id*."""

    ids: list[int]
    is_partial: bool = False
    next_id: int | None = None


# Returns the IDs of the newest matches in a part, up to a limit.
Finder = Callable[[models.QuerySet, int | None], list[int]]


def _newest(jobs: models.QuerySet, limit: int | None) -> list[int]:
    return table.first_ids(jobs.order_by("-pk"), limit)


def newest_ids(jobs: models.QuerySet, limit: int) -> list[int]:
    """Return the newest *limit* IDs of *jobs*, however old they are."""
    analysis = analyze(jobs)
    strategy = choose(analysis, first_read=jobs.order_by("-pk")[:limit])
    if strategy is Strategy.PROJECTS_INDEX:
        return _newest(jobs, limit)
    reach = NEWEST if strategy is Strategy.TABLE else EVERYWHERE
    found = _scan(Reader(analysis, strategy, newest_first=True), limit, reach, _newest, are_rows_cheap=True)
    # One statement reads the whole table faster than slices do.
    return _newest(without_done_index(analysis), limit) if found.is_partial else found.ids


def scan(
    jobs: models.QuerySet, limit: int | None, reach: Reach, find: Finder = _newest, *, are_rows_cheap: bool = True
) -> SearchResult:
    """Return up to *limit* matches of *find* in *jobs*. If *are_rows_cheap* for it, slices replace dense candidates."""
    analysis = analyze(jobs)
    strategy = choose(analysis, only_newest=not reach.everywhere, is_timed=reach.seconds < inf)
    if strategy is Strategy.LAST_FAILED:
        return _scan_last_failed(analysis, limit, find)
    return _scan(Reader(analysis, strategy, newest_first=True), limit, reach, find, are_rows_cheap)


def _scan_last_failed(analysis: Analysis, limit: int | None, find: Finder) -> SearchResult:
    """A job that has just failed may have a low ID, as after a requeue, so this goes by the time of failure."""
    dead_letters = table.unordered(without_last_error(analysis.jobs)).order_by("-finished_at", "-pk")
    newest = table.first_ids(dead_letters, table.SLICE_ROWS + 1)
    candidates = list(dict.fromkeys(newest[: table.SLICE_ROWS]))  # A join may repeat a job.
    ids: list[int] = []
    for first in range(0, len(candidates), STEP_ROWS):
        step = candidates[first : first + STEP_ROWS]
        matches = set(find(analyzed_by_ids(analysis, step), None))
        ids += [pk for pk in step if pk in matches]
        if limit is not None and len(ids) >= limit:
            return SearchResult(ids[:limit])
    return SearchResult(ids, is_partial=len(newest) > table.SLICE_ROWS)


def _scan(reader: Reader, limit: int | None, reach: Reach, find: Finder, are_rows_cheap: bool) -> SearchResult:
    analysis, strategy, deadline = reader.analysis, reader.strategy, clock.now() + reach.seconds
    skips_to = reach.continued_at
    if reach.likely_last_id is not None and not _fit_one_slice(reader):
        skips_to = reach.likely_last_id
    if strategy in (Strategy.ID, Strategy.KEY) and reach.everywhere and skips_to is None:
        return SearchResult(find(without_done_index(analysis), limit))
    slice_rows = table.SLICE_ROWS if reach.seconds == inf else min(table.SLICE_ROWS, STEP_ROWS)
    ids: list[int] = []
    start: int | None = reader.first_id if skips_to is None else skips_to
    searched, size = 0, min(limit or STEP_ROWS, STEP_ROWS)
    # The newest jobs often fill a list, and then the backlog needn't be read. That slice is extra.
    tries_table = strategy.has_candidates and limit is not None and _has_large_backlog(analysis)
    while start is not None:
        if tries_table or not strategy.has_candidates or reader.takes_every_id:
            part = _slice(reader, start, slice_rows)
            searched, tries_table = searched + (0 if tries_table else slice_rows), False
        else:
            part = reader.candidates(start, size)
            searched, size = searched + size, STEP_ROWS
            if are_rows_cheap and reach.everywhere and part.next_id is not None and len(part.candidates) == STEP_ROWS:
                are_dense = is_dense(STEP_ROWS, part.candidates[0] - part.next_id, DENSE_SHARE)
                part = _slice(reader, part.candidates[0], slice_rows) if are_dense else part
        ids += find(part.jobs, None if limit is None else limit - len(ids))
        if len(ids) == limit:
            return SearchResult(ids) if reach.continued_at is None else SearchResult(ids, True, ids[-1] - 1)
        start = part.next_id
        if start is not None and (clock.now() >= deadline or (searched >= table.SLICE_ROWS and not reach.everywhere)):
            return SearchResult(ids, is_partial=True, next_id=start)
    return SearchResult(ids, is_partial=skips_to is not None)


def _slice(reader: Reader, start: int, size: int) -> Part:
    return reader.up_to(start, table.id_below_slice(reader.analysis.jobs, size, start))


def _fit_one_slice(reader: Reader) -> bool:
    if reader.strategy.has_candidates:
        return reader.candidates(reader.first_id, table.SLICE_ROWS).next_id is None
    return table.id_below_slice(reader.analysis.jobs, table.SLICE_ROWS) is None


def _has_large_backlog(analysis: Analysis) -> bool:
    """Return whether more than a slice of jobs are in one of the possible statuses, apart from done ones."""
    rows, statuses = table.whole_table(analysis.jobs).order_by(), analysis.statuses - {Status.DONE, Status.RUNNING}
    if not statuses:
        return False
    with index_scans(rows.db):
        ranges = (rows.filter(each.condition) for status in sorted(statuses) for each in index_ranges(status, rows.db))
        return any(table.count(each, table.SLICE_ROWS + 1) > table.SLICE_ROWS for each in ranges)
