"""Find the receivers that a project or its packages have connected to Celery's signals."""

import weakref
from typing import Any


def foreign_receivers(signal: Any) -> list[Any]:
    """Return the live receivers of *signal*, for any sender, except those of Celery and this package."""
    receivers = (each() if isinstance(each, weakref.ReferenceType) else each for _, each in signal.receivers)
    return [each for each in receivers if each is not None and is_foreign(each)]


def is_foreign(receiver: Any) -> bool:
    return not str(getattr(receiver, "__module__", "")).startswith(("celery.", "django_pgqueue."))
