"""
Middleware that runs a job in the language and the time zone in which it was enqueued. List it in OPTIONS::

    "OPTIONS": {"MIDDLEWARE": ["django_pgqueue.middleware.LanguageMiddleware"]}

A job without the metadata, such as one of a schedule, runs with the project's defaults.
"""

import re
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, datetime, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

from django.utils import timezone, translation

from .compat import AnyTask
from .core.context import Context
from .core.parsing import parse_time_zone

LANGUAGE_CODE = re.compile(r"[\w@-]{1,50}", re.ASCII)
UTC_OFFSET = re.compile(r"[+-]\d\d:?\d\d", re.ASCII)


class _Activating:
    """Runs each attempt inside the context manager that `_activated` returns."""

    def __call__(self, context: Context, run: Callable[[], Any]) -> Any:
        with self._activated(context):
            return run()

    async def __acall__(self, context: Context, run: Callable[[], Awaitable[Any]]) -> Any:
        with self._activated(context):
            return await run()

    def _activated(self, context: Context) -> AbstractContextManager[Any]:
        raise NotImplementedError


class LanguageMiddleware(_Activating):
    """Store the active language as ``metadata["language"]``, and activate it for each attempt."""

    def process_enqueue(self, task: AnyTask, metadata: dict[str, Any]) -> None:
        if language := translation.get_language():
            metadata.setdefault("language", language)

    def _activated(self, context: Context) -> AbstractContextManager[Any]:
        if (language := context.metadata.get("language")) is None:
            return nullcontext()
        # Django uses the code in a file path without checking it.
        if not isinstance(language, str) or not LANGUAGE_CODE.fullmatch(language):
            raise ValueError(f"metadata['language'] must be a language code, such as 'de', not {language!r:.80}.")
        return translation.override(language)


class TimeZoneMiddleware(_Activating):
    """Store the active time zone as ``metadata["time_zone"]``, and activate it for each attempt."""

    def process_enqueue(self, task: AnyTask, metadata: dict[str, Any]) -> None:
        metadata.setdefault("time_zone", _name_of(timezone.get_current_timezone()))

    def _activated(self, context: Context) -> AbstractContextManager[Any]:
        name = context.metadata.get("time_zone")
        return nullcontext() if name is None else timezone.override(_time_zone(name))


def _name_of(zone: tzinfo) -> str:
    """Return the IANA name of *zone* or, if it has none, its current offset from UTC."""
    if zone is UTC:
        return "UTC"
    return getattr(zone, "key", None) or getattr(zone, "zone", None) or f"{datetime.now(zone):%z}"  # zoneinfo, pytz


def _time_zone(name: object) -> tzinfo | None:
    if isinstance(name, str) and UTC_OFFSET.fullmatch(name):
        return datetime.strptime(name, "%z").tzinfo
    return ZoneInfo(parse_time_zone(name, "metadata['time_zone']"))
