"""Tell an operator what an error on one of the package's own connections means, and how to fix it."""

import weakref

import psycopg
from django.db import DEFAULT_DB_ALIAS
from django.db.backends.signals import connection_created

from django_pgqueue.core.conf import app_labels
from django_pgqueue.core.text import manage_command, one_line, with_python
from django_pgqueue.db.base import is_privilege_missing, is_schema_missing

# Errors that mean the database is unavailable. A read-only server is a standby, or is about to be promoted.
UNAVAILABLE_ERRORS = (psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction)

SCHEMA_HINT = (
    " If you already have, and a connection_created receiver sets the schema, set it in DATABASES instead: 'OPTIONS': "
    "{'options': '-c search_path=...'}. A worker's own connections do not send that signal."
)
PRIVILEGES_HINT = (
    "A worker needs SELECT, INSERT, UPDATE and DELETE on all tables whose names begin with django_pgqueue_, and USAGE "
    "on their schema. GRANT these privileges to the role. The owners of the queue's functions and views need them "
    "too, which 'manage.py pgqueue doctor' checks."
)


class RejectedOptions(psycopg.ProgrammingError):
    """
    libpq doesn't know the options *names* of the database *alias*, as with django-db-geventpool's ``MAX_CONNS``.

    Leaving them out would let the worker start, but its jobs could then hang in that backend's pool.
    """

    hint = (
        "Give workers and health checks settings without them. If they belong to a backend's pool, also use a plain "
        "ENGINE there, such as 'django.db.backends.postgresql'."
    )

    def __init__(self, alias: str, names: list[str]) -> None:
        super().__init__(
            f"Workers cannot connect to {alias!r}, because libpq rejects these OPTIONS: {', '.join(names)}."
        )


def describe(error: BaseException) -> str:
    """Return one line that explains what *error* means for a worker and how to fix it."""
    text = one_line(error)
    if is_schema_missing(error):
        return _describe_missing_schema(error)
    if isinstance(error, RejectedOptions):
        return f"{text} {error.hint}"
    if is_privilege_missing(error):
        return f"The database role is missing a privilege ({text}). {PRIVILEGES_HINT}"
    if isinstance(error, UNAVAILABLE_ERRORS):
        return f"The database is not available ({text})."
    return f"Unexpected error during a database operation ({type(error).__name__}: {text})."


def _describe_missing_schema(error: BaseException) -> str:
    # Code that knows the database's alias adds its `migrate_command` to the error as a note.
    command = getattr(error, "__notes__", [migrate_command(DEFAULT_DB_ALIAS)])[0]
    hint = SCHEMA_HINT if _has_connection_receivers() else ""
    missing = str(error).partition("\n")[0]  # the other lines quote the statement
    return f"The job tables are not ready ({missing}). Run '{command}'.{hint}"


def _has_connection_receivers() -> bool:
    """Whether ``connection_created`` has receivers besides those of Django and this package, which set no schema."""
    for _key, reference, *_ in connection_created.receivers:
        receiver = reference() if isinstance(reference, weakref.ref) else reference
        module = getattr(receiver, "__module__", None) or ""
        if receiver is not None and not module.startswith(("django.", "django_pgqueue.")):
            return True
    return False


def migrate_command(alias: str) -> str:
    """Return the command that creates the tables in the database *alias*, or a shell line with several commands."""
    if alias == DEFAULT_DB_ALIAS:
        return "manage.py migrate"
    # Without an app's label, the project's data migrations would change the default database again.
    commands = [manage_command("migrate", label, database=alias) for label in app_labels()]
    return commands[0] if len(commands) == 1 else " && ".join(map(with_python, commands))
