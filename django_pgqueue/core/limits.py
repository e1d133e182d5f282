"""
How concurrency limits, rate limits and ordering are enforced: decide which jobs of a concurrency group may run.

A job with ``order_key``, ``max_running`` or ``rate_limit`` belongs to a concurrency group (the ``lane`` column). It is
inserted as ``blocked``, which claims ignore. Whenever the group changes, a worker locks it, reads its state, calls
`decide`, and *admits* the chosen jobs by making them ``pending``. `db.limits.admission` does the reading and writing;
this module is the pure decision. A job is admitted if both of these hold:

- Concurrency: the admitted and running jobs are fewer than the limit. An ordered group has a limit of one.
- Rate: the starts in the last period plus the admitted jobs that have not started are fewer than the rate. This is a
  sliding window. Each start leaves a row that is due when its period ends, which triggers the next admission check.

An operator's *override* replaces the limit or the rate of all jobs in a group.

Free capacity goes to the waiting jobs by priority and position, whether or not they were admitted earlier. Until a job
is claimed, a more urgent job can displace it.

When several queues share a limit, each also gets an *offer*, which its workers accept when they have a free slot. A
queue that does not accept in time is paused, unserved or saturated, so its jobs then rank after those of the other
queues.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

# Values that distinguish the kinds of `LaneCall`. They are stored, and also written in the released files in sql/.
FIRST_RANK = -32_768  # a rank is a negated priority; this one sorts before every job
LAST_RANK = 32_768  # after every job
OVERRIDE_RANK = FIRST_RANK - 1  # an override has begun or ended, so the unclaimed jobs must be admitted anew
FAR_FUTURE = "9000-01-01"  # a check that is due later than this is never run

OFFER_SECONDS = 1.0  # how long a queue has to accept an offer


class Candidate(NamedTuple):
    """
    A job that is blocked and due, or that *is_admitted* but can still be displaced.

    *limit* is ``None`` in an ordered group. *place* is the job's position among jobs of equal priority. *version*
    identifies the row version that was read. *is_first* marks a job whose failure had stopped its ordered group.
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
    """An offer that has not been accepted, for jobs of up to *priority*. *age* is in seconds."""

    queue_name: str
    priority: int
    age: float


@dataclass(slots=True)
class GroupState:
    """
    A snapshot of a concurrency group that has blocked jobs.

    - *taken*: how many jobs other than the *candidates* count against the limit.
    - *unstarted*: how many of those have not started yet.
    - *min_limit*: the lowest limit among those jobs.
    - *starts*: how many starts count against the rate.
    - *recent_starts*: the same count by period, for periods shorter than the one that a start was recorded with.
    - *truncated*: the queues that may have more waiting jobs than were read.
    - *max_running*, *starts_per_second*: the values of an override, if it has them.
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
    max_running: int | None = None
    starts_per_second: float | None = None


class Decision(NamedTuple):
    """
    The jobs to *admit*, the admitted jobs to *revoke*, and the priority of each new *offer* by queue.

    If the decision *is_partial*, there may also be room for jobs that were not read.
    """

    admit: list[Candidate]
    revoke: list[Candidate]
    offer: dict[str, int]
    is_partial: bool


def decide(group: GroupState) -> Decision:
    """Return the changes that admit as many jobs of *group* as its limits allow."""
    ranked = sorted(group.candidates, key=lambda job: _sort_key(group, job))
    chosen: list[Candidate] = []
    min_limit = group.min_limit
    has_seen_blocked = False
    for job in ranked:
        has_seen_blocked = has_seen_blocked or not job.is_admitted
        # Only a blocked job can displace an admitted one. A job forced by start_anyway(), for example, cannot.
        if has_seen_blocked and not _fits(group, job, len(chosen), min_limit):
            break
        chosen.append(job)
        min_limit = min(min_limit, job.limit or 1)
    rest = ranked[len(chosen) :]
    return Decision(
        admit=[job for job in chosen if not job.is_admitted],
        revoke=[job for job in rest if job.is_admitted],
        offer=_new_offers(group, chosen, rest),
        is_partial=_is_partial(group, chosen, rest, min_limit),
    )


def _sort_key(group: GroupState, job: Candidate) -> tuple[int, ...]:
    if job.limit is None:
        return not job.is_first, -job.priority, job.place
    has_ignored_offer = any(offer.age >= OFFER_SECONDS and _covers(offer, job) for offer in group.offers)
    return has_ignored_offer, -job.priority, not job.is_admitted, job.place


def _covers(offer: Offer, job: Candidate) -> bool:
    return offer.queue_name == job.queue_name and offer.priority >= job.priority


def _fits(group: GroupState, job: Candidate, ahead: int, min_limit: float) -> bool:
    """Return whether *job* fits behind *ahead* chosen jobs whose lowest limit is *min_limit*."""
    limit = min(min_limit, job.limit or 1) if group.max_running is None else group.max_running
    if group.taken + ahead >= limit:
        return False
    if job.rate is None or job.seconds is None:
        return True
    rate = job.rate if group.starts_per_second is None else starts_within(job.seconds, group.starts_per_second)
    return group.recent_starts.get(job.seconds, group.starts) + group.unstarted + ahead < rate


def starts_within(seconds: float, starts_per_second: float) -> int:
    """Return an override's rate for a job whose period lasts *seconds*. A deploy may have changed that period."""
    return max(int(seconds * starts_per_second + 1e-6), 1)  # The sum allows for rounding errors.


def _new_offers(group: GroupState, chosen: Sequence[Candidate], rest: Sequence[Candidate]) -> dict[str, int]:
    """Return the missing offers, if a job waits only for an unclaimed job of another queue."""
    if not chosen or not rest or chosen[0].limit is None:
        return {}
    ranked = [*chosen, *rest]
    if len({job.queue_name for job in ranked}) == 1:
        return {}
    uncovered = [job for job in ranked if not any(_covers(offer, job) for offer in group.offers)]
    return {job.queue_name: job.priority for job in reversed(uncovered)}


def _is_partial(group: GroupState, chosen: Sequence[Candidate], rest: Sequence[Candidate], min_limit: float) -> bool:
    """Return whether the first unread job of a truncated queue could be admitted."""
    waiting = Counter(job.queue_name for job in rest if not job.is_admitted)
    last = {job.queue_name: index for index, job in enumerate(chosen) if not job.is_admitted}
    return any(
        index < len(chosen) - 1 or _fits(group, chosen[index], len(chosen), min_limit)
        for queue_name, index in last.items()
        if queue_name in group.truncated and not waiting[queue_name]
    )
