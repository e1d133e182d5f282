"""The problem of commits that wait for a synchronous standby."""

from django.utils.translation import gettext

from django_pgqueue.core.formatting import format_duration
from django_pgqueue.db.base import Connection
from django_pgqueue.db.monitoring import standby

from .problem import Problem, Severity, quoted

# Heartbeats are commits too, so live workers seem to be dead or stalled. Starting more would only add sessions.
EXPLAINED_KINDS = frozenset({"no_worker", "unserved_queue", "gone_worker", "stuck_loop", "late_queue"})


def hanging_commits(connection: Connection) -> Problem | None:
    """In a transaction, return a problem if the commits of workers are hanging."""
    names = standby.required_names(connection)
    if not names or (seconds := standby.seconds_waited(connection)) is None:
        return None
    text = gettext("Commits have been waiting %(time)s for a synchronous standby (%(names)s), so no jobs start.") % {
        "time": format_duration(seconds),
        "names": quoted(names),
    }
    remedy = gettext("Restore the standby, or remove it from synchronous_standby_names. Workers resume on their own.")
    return Problem("standby", Severity.ERROR, text, remedy)
