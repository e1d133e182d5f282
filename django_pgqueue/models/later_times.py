"""
Tell which cancelled jobs keep their scheduled time when they are requeued together.

A job that keeps its time rejoins its order only when it is due. A snoozed job therefore loses its time if other jobs
would overtake it: those that wait behind it (see `db.controls.actions`), and those that are requeued with it.
"""

from collections.abc import Collection, Mapping
from datetime import datetime
from typing import NamedTuple

from django.db import connections, models
from django.db.models.functions import Now

from django_pgqueue.core.states import Status
from django_pgqueue.db.controls import actions

from .finding.analysis import analyze
from .finding.hints import through_indexes
from .finding.table import has_id, whole_table

_PLACE_COLUMNS = ("pk", "lane", "priority", "lane_place")


class LaterTimes(NamedTuple):
    """Due times by job id: those that are *kept* with ``keep_time``, and the ends of snoozes that are always *lost*."""

    kept: dict[int, datetime]
    lost: dict[int, datetime]


def later_times(jobs: models.QuerySet) -> LaterTimes:
    """Return what a requeue of *jobs* does with the times of those that are due later."""
    if Status.CANCELLED not in analyze(jobs).statuses:
        return LaterTimes({}, {})
    with through_indexes(jobs.filter(status=Status.CANCELLED, available_at__gt=Now())) as due_later:
        times = dict(due_later.values_list("pk", "available_at"))
    kept = set(actions.scheduled(connections[jobs.db], list(times)))
    snoozed = set(actions.snoozed_in_order(connections[jobs.db], list(times)))
    if candidates := snoozed & kept:
        kept -= _overtaken(candidates, jobs, not_due=kept)
    return LaterTimes({pk: times[pk] for pk in kept}, {pk: times[pk] for pk in snoozed - kept})


def _overtaken(ids: Collection[int], jobs: models.QuerySet, not_due: Collection[int]) -> set[int]:
    """Return those of *ids* behind which one of *jobs* will wait in the same order. Those *not_due* won't."""
    own = _places(whole_table(jobs).filter(has_id(ids)))
    orders = {order for order, _ in own.values()}
    with through_indexes(jobs.filter(status__in=actions.REQUEUE.from_statuses, lane__in=orders)) as others:
        last = dict(sorted(entry for pk, entry in _places(others).items() if pk not in not_due))
    return {pk for pk, (order, place) in own.items() if last.get(order, place) > place}


def _places(jobs: models.QuerySet) -> dict[int, tuple[str, tuple[int, int]]]:
    """Return each job's order, and what sorts it there."""
    return {pk: (lane, (-priority, place or pk)) for pk, lane, priority, place in jobs.values_list(*_PLACE_COLUMNS)}


def brought_forward(
    jobs: models.QuerySet, old_times: Mapping[int, datetime], changed_ids: Collection[int]
) -> list[int]:
    """Return the *changed_ids* of *jobs* that are due before their *old_times*. Call this before the change commits."""
    ids = old_times.keys() & changed_ids
    new_times = whole_table(jobs).filter(has_id(ids)).values_list("pk", "available_at") if ids else ()
    return [pk for pk, new_time in new_times if new_time < old_times[pk]]
