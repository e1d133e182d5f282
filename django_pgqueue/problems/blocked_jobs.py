"""Lanes that stand still: why, and who has to do something about it."""

from collections.abc import Iterator, Sequence

from django.utils.translation import gettext

from django_pgqueue.core.formatting import format_duration
from django_pgqueue.core.text import manage_command
from django_pgqueue.db.limits.blocked_jobs import StalledGroup

from .problem import Problem, Severity, jobs_page, names, quoted


def stalled_groups(lanes: Sequence[StalledGroup], backend: str = "default") -> Iterator[Problem]:
    """Yield a problem if some *lanes* stand still: why the first one does, and the names of the others."""
    if not lanes:
        return
    lane = lanes[0]
    text = gettext("Job %(job)s in queue %(queue)s is blocked in concurrency group %(lane)s%(reason)s.") % {
        "job": lane.waiting_id,
        "queue": quoted(lane.queue_name),
        "lane": quoted(lane.name),
        "reason": _reason(lane),
    }
    if len(lanes) > 1:
        text += " " + gettext("Other stalled groups: %(lanes)s.") % {"lanes": names([lane.name for lane in lanes[1:]])}
    yield Problem(
        "standing_lane",
        Severity.ERROR,
        text,
        _remedy(lane, backend),
        jobs_page(q=str(lane.holder_id or lane.waiting_id)),
    )


def _reason(lane: StalledGroup) -> str:
    values = {"holder": lane.holder_id, "time": format_duration(lane.seconds or 0)}
    if lane.holder_id is None:
        return gettext(", although no other job is blocking it")
    if lane.holder_status == "failed":
        return gettext(" until failed job %(holder)s is requeued or discarded") % values
    if lane.holder_status == "held":
        return gettext(" until the effect of job %(holder)s is resolved") % values
    if lane.holder_status == "running":
        return gettext(", where job %(holder)s has been running for %(time)s") % values
    return gettext(", where job %(holder)s has been waiting to start for %(time)s") % values


def _remedy(lane: StalledGroup, backend: str) -> str:
    if lane.holder_id is None:
        return gettext("Start a worker that runs the current release: %(command)s") % {
            "command": manage_command("runworker", backend=backend)
        }
    if lane.key_holder_id is not None:
        return gettext(
            "The failed job cannot be requeued because job %(job)s now has its key. Discard it in the admin."
        ) % {"job": lane.key_holder_id}
    if lane.holder_status == "failed":
        return manage_command("pgqueue requeue", lane.holder_id, backend=backend)
    if lane.holder_status == "held":
        return gettext("Record the outcome of the effect in the admin.")
    if lane.holder_status == "running":
        return gettext("If that job is stuck, cancel it: %(command)s") % {
            "command": manage_command("pgqueue cancel", lane.holder_id, backend=backend)
        }
    return gettext(
        "Check whether that job is waiting for a retry, and whether queue %(queue)s is paused or has no workers."
    ) % {"queue": quoted(lane.holder_queue or "")}
