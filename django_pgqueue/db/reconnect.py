"""What a worker does while the database does not do what it is asked: it pauses, tries again, and says so once."""

import logging
import random
import time

import psycopg
from django.db import DEFAULT_DB_ALIAS
from django.db.backends.signals import connection_created

from django_pgqueue.core.text import manage_command

from .base import is_privilege_missing, is_schema_missing

logger = logging.getLogger("django_pgqueue")

FIRST_PAUSE_SECONDS = 0.1
LONGEST_PAUSE_SECONDS = 5.0
SHORTEST_JITTER, LONGEST_JITTER = 0.8, 1.2

# The errors while a database cannot be used. A read-only one is a standby, or is about to become the primary.
UNAVAILABLE_ERRORS = (psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction)

SCHEMA_HINT = (
    " If a connection_created receiver sets the schema, set it in DATABASES instead: 'OPTIONS': {'options': "
    "'-c search_path=...'}. A worker's own connections do not send that signal."
)
RIGHTS_HINT = (
    "A worker needs SELECT, INSERT, UPDATE and DELETE on all tables whose names begin with django_pgqueue_, and USAGE "
    "on their schema. GRANT these privileges to the role."
)


class Outage:
    """
    A time in which every try fails. It gives the pauses between the tries, and one line in the log at each end.

    All threads meet the same lost connection, so most of them log it at a low *level*. Any other error may be met by
    one thread alone, and is always a warning.
    """

    def __init__(self, level: int) -> None:
        self._lowest_level = level
        self._level = level
        self._since: float | None = None
        self._pause = FIRST_PAUSE_SECONDS

    def failed(self, error: BaseException) -> float:
        """Note that a try has failed with *error*. Return the seconds until the next, twice as long each time."""
        if self._since is None:
            self._since = time.monotonic()
            is_away = isinstance(error, UNAVAILABLE_ERRORS)
            self._level = self._lowest_level if is_away else max(self._lowest_level, logging.WARNING)
            get_traceback = None if isinstance(error, psycopg.Error) else error
            logger.log(self._level, "%s Retrying.", describe(error), exc_info=get_traceback)
        pause = self._pause * random.uniform(SHORTEST_JITTER, LONGEST_JITTER)
        self._pause = min(self._pause * 2, LONGEST_PAUSE_SECONDS)
        return pause

    def recovered(self) -> None:
        """Note that a try has worked."""
        if self._since is not None:
            logger.log(self._level, "The database is available again after %.1f s.", time.monotonic() - self._since)
            self._since = None
            self._pause = FIRST_PAUSE_SECONDS


def describe(error: BaseException) -> str:
    """Return one line that says what *error* means for a worker, and what to do about it."""
    text = " ".join(str(error).split())
    if is_schema_missing(error):
        command = getattr(error, "__notes__", ["manage.py migrate"])[0]
        hint = SCHEMA_HINT if connection_created.has_listeners() else ""
        return f"The job tables are not ready ({text}). Run '{command}'.{hint}"
    if is_privilege_missing(error):
        return f"The database role is missing a privilege ({text}). {RIGHTS_HINT}"
    if isinstance(error, UNAVAILABLE_ERRORS):
        return f"The database is not available ({text})."
    return f"Unexpected error during a database operation ({type(error).__name__}: {text})."


def migrate_command(alias: str) -> str:
    """Return the command that makes the tables in the database *alias*."""
    return "manage.py migrate" if alias == DEFAULT_DB_ALIAS else manage_command("migrate", database=alias)
