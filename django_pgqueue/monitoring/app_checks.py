"""Let other apps add findings to ``pgqueue doctor``, through system checks with the tag ``pgqueue_doctor``."""

from collections.abc import Iterator

from django.core import checks
from django.core.checks.registry import registry

from django_pgqueue.problems.problem import Problem, Severity

TAG = "pgqueue_doctor"


def findings(alias: str) -> Iterator[Problem]:
    """Yield a problem for each message of the tagged checks. A check that raises doesn't affect the others."""
    tagged = [check for check in registry.get_checks(include_deployment_checks=True) if TAG in check.tags]
    for check in sorted(tagged, key=_name):
        try:
            messages = check(app_configs=None, databases=[alias])
            problems = [_as_problem(message) for message in messages if not message.is_silenced()]
        except Exception as error:
            text = f"The check {_name(check)} raised {type(error).__name__}: {error}"
            problems = [Problem("failed_check", Severity.ERROR, text, "Fix the check, or report this to its author.")]
        yield from problems


def _name(check: object) -> str:
    return f"{check.__module__}.{getattr(check, '__qualname__', type(check).__qualname__)}"


def _as_problem(message: checks.CheckMessage) -> Problem:
    if message.is_serious(checks.ERROR):
        severity = Severity.ERROR
    else:
        severity = Severity.WARNING if message.is_serious(checks.WARNING) else Severity.INFO
    return Problem(message.id or "check", severity, str(message.msg), str(message.hint or ""))
