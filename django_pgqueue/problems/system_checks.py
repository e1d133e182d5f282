"""Report the messages of Django's system checks as problems. This is how apps add their own."""

from collections.abc import Callable
from typing import Any

from django.core import checks
from django.core.checks.registry import registry

from .problem import Problem, Severity

# These checks run with those of `detection`, on each refresh of the overview, so they must be as quick.
PROBLEMS_TAG = "pgqueue_problems"


def tagged(tag: str) -> list[Any]:
    """Return the registered checks with *tag*, including those for deployment, by name."""
    registered = registry.get_checks(include_deployment_checks=True)
    return sorted((check for check in registered if tag in check.tags), key=name_of)


def name_of(check: object) -> str:
    return f"{check.__module__}.{getattr(check, '__qualname__', type(check).__qualname__)}"


def run(check: Callable[..., Any], alias: str, **options: bool) -> list[Problem]:
    """Return a problem for each message of *check* about the database *alias*, unless it is silenced."""
    messages = check(app_configs=None, databases=[alias], **options)
    return [_as_problem(message) for message in messages if not message.is_silenced()]


def _as_problem(message: checks.CheckMessage) -> Problem:
    if message.is_serious(checks.ERROR):
        severity = Severity.ERROR
    else:
        severity = Severity.WARNING if message.is_serious(checks.WARNING) else Severity.INFO
    return Problem(message.id or "check", severity, str(message.msg), str(message.hint or ""))
