"""
The functions, triggers and views that Django's models cannot describe.

A released file never changes, because a migration runs it. To change one, copy it to the next number, run the copy in a
new migration, and name it in CURRENT. Every file can be run more than once.
"""

from importlib.resources import files

CURRENT = ("job_ids_2", "lanes_2", "deferred_calls_1", "views_2")


def read(name: str) -> str:
    """Return the statements in the file *name*."""
    return (files(__name__) / f"{name}.sql").read_text(encoding="utf-8")
