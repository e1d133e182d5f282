"""Lanes that stand still: why, and who has to do something about it."""

from collections.abc import Iterator, Sequence

from django.utils.translation import gettext

from django_pgqueue.core.text import manage_command
from django_pgqueue.db.limits.blocked_jobs import StalledGroup

from .problem import Problem, Severity, jobs_page, names, quoted, span


def stalled_groups(lanes: Sequence[StalledGroup], backend: str = "default") -> Iterator[Problem]:
    """Yield a problem if some *lanes* stand still: why the first one does, and the names of the others."""
    if not lanes:
        return
    lane = lanes[0]
    text = gettext("Job %(job)s in %(queue)s waits for its turn in %(lane)s%(reason)s.") % {
        "job": lane.waiting_id,
        "queue": quoted(lane.queue_name),
        "lane": quoted(lane.name),
        "reason": _reason(lane),
    }
    if len(lanes) > 1:
        text += " " + gettext("Nothing starts either in %(lanes)s.") % {
            "lanes": names([lane.name for lane in lanes[1:]])
        }
    yield Problem(
        "standing_lane",
        Severity.ERROR,
        text,
        _remedy(lane, backend),
        jobs_page(q=str(lane.holder_id or lane.waiting_id)),
    )


def _reason(lane: StalledGroup) -> str:
    values = {"holder": lane.holder_id, "time": span(lane.seconds or 0)}
    if lane.holder_id is None:
        return gettext(", and nobody keeps it from running")
    if lane.holder_status == "failed":
        return gettext(" until somebody requeues or discards job %(holder)s") % values
    if lane.holder_status == "held":
        return gettext(" until somebody says whether the effect of job %(holder)s happened") % values
    if lane.holder_status == "running":
        return gettext(", where job %(holder)s has been running for %(time)s") % values
    return gettext(", where job %(holder)s has not started for %(time)s") % values


def _remedy(lane: StalledGroup, backend: str) -> str:
    if lane.holder_id is None:
        return gettext("Start a worker of this release: %(command)s") % {
            "command": manage_command("runworker", backend=backend)
        }
    if lane.key_holder_id is not None:
        return gettext("Job %(job)s has its job key now, so it cannot be requeued. Discard it in the admin.") % {
            "job": lane.key_holder_id
        }
    if lane.holder_status == "failed":
        return manage_command("pgqueue requeue", lane.holder_id, backend=backend)
    if lane.holder_status == "held":
        return gettext("Answer on the page of the effect in the admin.")
    if lane.holder_status == "running":
        return gettext("If that hangs, cancel it: %(command)s") % {
            "command": manage_command("pgqueue cancel", lane.holder_id, backend=backend)
        }
    return gettext("Does it wait for another attempt, or is %(queue)s paused, or served by no worker?") % {
        "queue": quoted(lane.holder_queue or "")
    }
