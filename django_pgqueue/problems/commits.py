"""The problem of commits that wait for a synchronous standby or for the disk."""

from django.utils.translation import gettext

from django_pgqueue.core.formatting import format_duration
from django_pgqueue.db.base import Connection
from django_pgqueue.db.monitoring import commits

from .problem import Problem, Severity, quoted

# Heartbeats are commits too, so live workers seem to be dead or stalled. Starting more would only add sessions.
EXPLAINED_KINDS = frozenset({"no_worker", "unserved_queue", "gone_worker", "stuck_loop", "late_queue"})


def hanging_commits(connection: Connection) -> Problem | None:
    """In a transaction, return a problem if the commits of workers are hanging."""
    if (hanging := commits.oldest_hanging(connection)) is None:
        return None
    time = format_duration(hanging.seconds)
    if hanging.standby_names is None:
        text = gettext("Commits have been waiting %(time)s for the database server's disk, so no jobs start.")
        remedy = gettext("Check the server's storage and its I/O limits. Workers resume on their own.")
        return Problem("stalled_disk", Severity.ERROR, text % {"time": time}, remedy)
    text = gettext("Commits have been waiting %(time)s for a synchronous standby (%(names)s), so no jobs start.")
    remedy = gettext("Restore the standby, or remove it from synchronous_standby_names. Workers resume on their own.")
    return Problem("standby", Severity.ERROR, text % {"time": time, "names": quoted(hanging.standby_names)}, remedy)
