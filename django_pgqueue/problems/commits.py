"""The problem of commits that wait for a synchronous standby or for the disk."""

from django.utils.translation import gettext

from django_pgqueue.core.formatting import format_duration
from django_pgqueue.db.base import Connection
from django_pgqueue.db.monitoring import commits

from .kinds import Kind
from .problem import Problem, Severity, quoted

# Heartbeats are commits too, so live workers seem to be dead or stalled. Starting more would only add sessions.
EXPLAINED_KINDS = frozenset({Kind.NO_WORKER, Kind.UNSERVED_QUEUE, Kind.GONE_WORKER, Kind.STUCK_LOOP, Kind.LATE_QUEUE})


def hanging_commits(connection: Connection) -> Problem | None:
    """In a transaction, return a problem if the commits of workers are hanging."""
    if (hanging := commits.oldest_hanging(connection)) is None:
        return None
    time = format_duration(hanging.seconds)
    if hanging.standby_names is None:
        text = gettext("Commits have been waiting %(time)s for the database server's disk, so no jobs start.")
        remedy = gettext("Check the server's storage and its I/O limits. Workers resume on their own.")
        return Problem(Kind.STALLED_DISK, Severity.ERROR, text % {"time": time}, remedy)
    text = gettext("Commits have been waiting %(time)s for a synchronous standby (%(names)s), so no jobs start.")
    remedy = gettext("Restore the standby, or remove it from synchronous_standby_names. Workers resume on their own.")
    return Problem(Kind.STANDBY, Severity.ERROR, text % {"time": time, "names": quoted(hanging.standby_names)}, remedy)
