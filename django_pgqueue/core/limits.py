"""
Decide which jobs of a lane may be claimed. `db.limits.admission` reads the state and writes the decision.

The room that running jobs leave goes to the first waiting jobs. It makes no difference whether these were admitted
earlier: until a job is claimed, a more urgent one can take its place.

Queues that share a limit also get an *offer*, which their workers accept when they have a free slot. A queue that
leaves it unanswered is paused, unserved or saturated, and its jobs then come after those of the other queues.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

OFFER_SECONDS = 1.0  # how long a queue has to accept an offer


class Candidate(NamedTuple):
    """
    A job that is blocked and due, or that *is_admitted* and may lose its place. *limit* is ``None`` in an order.

    *version* identifies the row as it was read. *is_first* is true for a job that had stopped its order.
    """

    id: int
    version: str
    queue_name: str
    priority: int
    place: int
    limit: int | None
    rate: int | None
    seconds: float | None
    is_first: bool
    is_admitted: bool


class Offer(NamedTuple):
    """An unanswered offer, for jobs of up to this *priority*. *age* is in seconds."""

    queue_name: str
    priority: int
    age: float


@dataclass(slots=True)
class GroupState:
    """
    A lane with blocked jobs.

    Other jobs than the *candidates* hold so many places (*taken*). Some of these are *unstarted*, and the lowest of
    their limits is *least*. *starts* count for the rate; *recent_starts* has their number by period, for periods that
    are shorter than the one they were made with. In the *truncated* queues more jobs may wait than were read.
    """

    name: str
    candidates: Sequence[Candidate]
    taken: int = 0
    unstarted: int = 0
    min_limit: float = float("inf")
    starts: int = 0
    recent_starts: Mapping[float, int] = field(default_factory=dict)
    offers: Sequence[Offer] = ()
    truncated: Sequence[str] = ()


class Decision(NamedTuple):
    """
    The jobs to *admit*, the admitted ones to *revoke*, and the priority of each *offer* to make, by queue.

    If it *is_partial*, jobs that were not read may be admitted, too.
    """

    admit: list[Candidate]
    revoke: list[Candidate]
    offer: dict[str, int]
    is_partial: bool


def decide(lane: GroupState) -> Decision:
    """Return what has to change in *lane*."""
    line = sorted(lane.candidates, key=lambda job: _position(lane, job))
    chosen: list[Candidate] = []
    min_limit = lane.min_limit
    has_met_blocked = False
    for job in line:
        has_met_blocked = has_met_blocked or not job.is_admitted
        # An admitted job only gives way to a blocked one, and not, for example, to one that was started anyway.
        if has_met_blocked and not _fits(lane, job, len(chosen), min_limit):
            break
        chosen.append(job)
        min_limit = min(min_limit, job.limit or 1)
    rest = line[len(chosen) :]
    return Decision(
        admit=[job for job in chosen if not job.is_admitted],
        revoke=[job for job in rest if job.is_admitted],
        offer=_new_offers(lane, chosen, rest),
        is_partial=_is_partial(lane, chosen, rest, min_limit),
    )


def _position(lane: GroupState, job: Candidate) -> tuple[int, ...]:
    if job.limit is None:
        return not job.is_first, -job.priority, job.place
    is_passed_over = any(offer.age >= OFFER_SECONDS and _covers(offer, job) for offer in lane.offers)
    return is_passed_over, -job.priority, not job.is_admitted, job.place


def _covers(offer: Offer, job: Candidate) -> bool:
    return offer.queue_name == job.queue_name and offer.priority >= job.priority


def _fits(lane: GroupState, job: Candidate, ahead: int, min_limit: float) -> bool:
    """Whether there is room for *job* behind so many chosen jobs, the lowest of whose limits is *least*."""
    if lane.taken + ahead >= min(min_limit, job.limit or 1):
        return False
    if job.rate is None or job.seconds is None:
        return True
    return lane.recent_starts.get(job.seconds, lane.starts) + lane.unstarted + ahead < job.rate


def _new_offers(lane: GroupState, chosen: Sequence[Candidate], rest: Sequence[Candidate]) -> dict[str, int]:
    """Return the missing offers, if a job waits only for an unclaimed job of another queue."""
    if not chosen or not rest or chosen[0].limit is None:
        return {}
    line = [*chosen, *rest]
    if len({job.queue_name for job in line}) == 1:
        return {}
    uncovered = [job for job in line if not any(_covers(offer, job) for offer in lane.offers)]
    return {job.queue_name: job.priority for job in reversed(uncovered)}


def _is_partial(lane: GroupState, chosen: Sequence[Candidate], rest: Sequence[Candidate], min_limit: float) -> bool:
    """Whether the job behind the last one that was read of a queue could get a place."""
    waiting = Counter(job.queue_name for job in rest if not job.is_admitted)
    last = {job.queue_name: index for index, job in enumerate(chosen) if not job.is_admitted}
    return any(
        index < len(chosen) - 1 or _fits(lane, chosen[index], len(chosen), min_limit)
        for queue_name, index in last.items()
        if queue_name in lane.truncated and not waiting[queue_name]
    )
