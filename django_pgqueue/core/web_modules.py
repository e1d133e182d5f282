"""
Import the modules that a management command gets through Django's built-in system checks.

Projects connect receivers and define Celery tasks in views and template tags, and rely on those imports without knowing
it. The checks themselves are not run, because some query the database.
"""

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from django.template import engines
from django.urls import URLResolver, get_callable, get_resolver
from django.utils.module_loading import import_string

from .conf import csrf_failure_view, has_urls, request_middleware
from .errors import is_keyboard_interrupt
from .loggers import keeping_loggers_enabled
from .outcomes import ErrorRecord

logger = logging.getLogger("django_pgqueue")

ERROR_STATUSES = (400, 403, 404, 500)

_failed: set[tuple[int, str]] = set()  # By process, because a forked child may succeed where its server didn't.


def import_all(*, has_auth: bool) -> None:
    """Import them all, and log failures. The middleware is imported by a check of ``django.contrib.auth``."""
    if import_urls():
        _try_to_import("The included URLs", partial(_import_included_urls, get_resolver()))
        for status in ERROR_STATUSES:
            _try_to_import(f"The view handler{status}", partial(get_resolver().resolve_error_handler, status))
    _try_to_import("CSRF_FAILURE_VIEW", partial(get_callable, csrf_failure_view()))
    _try_to_import("The template libraries", engines.all)
    for path in request_middleware() if has_auth else ():
        _try_to_import(f"The middleware {path}", partial(_import_middleware, path))


def import_urls() -> bool:
    """Import ``ROOT_URLCONF`` if the project has one, and return whether that succeeded. Log a failure."""
    return has_urls() and _try_to_import("The URLs", lambda: get_resolver().url_patterns)


def _import_included_urls(resolver: URLResolver) -> None:
    """``include()`` imports its module at once, but a resolver that is created in another way doesn't."""
    for pattern in resolver.url_patterns:
        if isinstance(pattern, URLResolver):
            _import_included_urls(pattern)


def _import_middleware(path: str) -> None:
    with suppress(ImportError):  # The check ignores this too. The package may be installed only on web servers.
        import_string(path)


def _try_to_import(subject: str, function: Callable[[], object]) -> bool:
    if (os.getpid(), subject) in _failed:
        return False
    try:
        with keeping_loggers_enabled():
            function()
    except BaseException as error:  # Rust extensions raise their own, and some modules call sys.exit().
        if is_keyboard_interrupt(error):
            raise
        _failed.add((os.getpid(), subject))
        text = (
            "%s cannot be imported, so jobs run without the receivers and tasks that are loaded that way until you fix "
            "the error and restart the worker: %s"
        )
        logger.error(text, subject, ErrorRecord.of(error).summary, exc_info=error)
        return False
    return True
