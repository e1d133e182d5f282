"""``manage.py pgqueue_worker``: an alias of ``runworker``, for projects in which another app uses that name."""

from .runworker import Command

__all__ = ["Command"]
