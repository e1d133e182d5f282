"""The cells that don't simply pass, and the options of ``@task`` that need no column."""

from collections.abc import Callable
from typing import Any, NamedTuple

from . import columns
from .cells import Cell
from .columns import COLUMNS, OTHER_QUEUE
from .ways import WAYS, Sql, Way


class Refused(NamedTuple):
    """Defining the task raises ``InvalidTask`` with this *message*."""

    message: str


class Documented(NamedTuple):
    """
    An exception with its *reason*, and a *quote* from the *page* of the manual that states it.

    If the manual promises something instead, the cell runs with that other *way* or *check*.
    """

    reason: str
    page: str
    quote: str
    way: Way | None = None
    check: Callable[[Any], None] | None = None


_SQL_IGNORES = Documented(
    "The database doesn't see the decorator.",
    "howto/sql.md",
    "The task's `queue_name`, `priority`, `max_attempts` and `job_key` are ignored, so pass them in the call.",
)
_RUNS_IN_PUBLIC = Documented(
    "No tenant has made the call.",
    "howto/tenants.md",
    "The jobs of `@schedule` and [of SQL](sql.md) run in `public`.",
    check=columns.it_runs_in_public,
)
_ONLY_NATIVE = Documented(
    "Celery has no such option, and accepts any keyword as an attribute of the task.",
    "reference/celery.md",
    "Celery's decorators ignore `max_running`, `limit_key`, `order_key`, `on_failure`, `job_key`, `atomic`",
)

EXCEPTIONS = {
    ("declared_schedule", "tenant"): _RUNS_IN_PUBLIC,
    ("sql", "order_key"): Documented(
        "A worker must compute the key, and another may do so sooner for a later job.",
        "howto/sql.md",
        "overtake",
        check=columns.one_of_each_account_runs_at_once,
    ),
    ("sql", "job_key"): _SQL_IGNORES._replace(way=Sql(job_key=lambda call: call.name)),
    ("sql", "attempts"): _SQL_IGNORES._replace(way=Sql(max_attempts=3)),
    ("sql", "queue"): _SQL_IGNORES._replace(way=Sql(queue_name=OTHER_QUEUE, priority=7)),
    ("sql", "expires"): _SQL_IGNORES._replace(quote="`expires`, `if_exists`,", check=columns.it_does_not_expire),
    ("sql", "tenant"): _RUNS_IN_PUBLIC,
    ("handler", "order_key"): Refused("cannot have order_key. Let it enqueue a task that does."),
    ("handler", "on_failure"): Refused("cannot have order_key. Let it enqueue a task that does."),
    ("handler", "job_key"): Refused("cannot have job_key. Let it enqueue a task that does."),
    ("handler", "on_dead_letter"): Refused("cannot have on_dead_letter. Let it enqueue a task that does."),
    ("handler", "expires"): Refused("cannot have expires. Let it enqueue a task that does."),
    ("run_again", "expires"): Documented(
        "An operator has asked for this job to run.",
        "howto/fix-jobs.md",
        "original metadata, but no expiry",
        check=columns.it_does_not_expire,
    ),
    ("edit_and_requeue", "expires"): Documented(
        "An operator has asked for this job to run.",
        "howto/fix-jobs.md",
        "new attempts, and removes its expiry",
        check=columns.it_does_not_expire,
    ),
    **{
        ("celery", column): _ONLY_NATIVE
        for column in ("max_running", "limit_key", "order_key", "on_failure", "job_key", "atomic", "rename_and_limit")
    },
}

OPTIONS_WITHOUT_COLUMN = {
    "takes_context": "Every task of the table has it.",
    "backend": "It selects the database and the workers, which all cells share.",
    "release_connections": "A job doesn't store it. The worker reads it from the task.",
    "share_threads": "A job doesn't store it. The worker reads it from the task.",
    "if_exists": "It decides whether a call creates a job, as in the row of deferred calls.",
    "delay": "It belongs to if_exists.",
    "max_delay": "It belongs to if_exists.",
}

LABELS = {f"{way.name}-{column.name}": (way, column) for way in WAYS for column in COLUMNS}


def cells_of(label):
    """
    Return the checks of one entry of LABELS.

    Workers that disagree about a limit follow the newest, so a limit is also checked while only the older one claims.
    """
    way, column = LABELS[label]
    exception = EXCEPTIONS.get((way.name, column.name))
    if isinstance(exception, Documented):
        if not (exception.way or exception.check):
            return []
        way, column = exception.way or way, column._replace(check=exception.check or column.check)
    return [Cell(way, column, newest_is_busy) for newest_is_busy in ([True, False] if column.has_group else [False])]
