"""
Recognize the calls in anyio's threads, and the versions of anyio in which that is impossible.

Most projects have anyio only as a dependency of an HTTP client, so this package can't require a version.
"""

import threading
from collections.abc import Iterator
from importlib.machinery import PathFinder
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

# The functions that have a call's context in a local variable: from anyio 3.4, and from 4.17.
RUNNERS = ("WorkerThread.run", "WorkerThread._run_job")
CONTEXT = "context"


def context_in(thread: threading.Thread, frame: FrameType, callee: FrameType | None) -> object:
    """Return the context of the call that *frame* of *thread* is running, if it is one of RUNNERS."""
    if frame.f_code.co_qualname not in RUNNERS:
        return None
    # Some versions keep the last call's context while they wait for the next.
    is_idle = callee is not None and callee.f_locals.get("self", frame) is getattr(thread, "queue", None)
    return None if is_idle else frame.f_locals.get(CONTEXT)


def incompatibility() -> str | None:
    """Return a message for the operator if anyio is installed and its calls can't be found."""
    package = find_spec("anyio")
    if package is None or package.origin is None:
        return None
    if any(code.co_qualname in RUNNERS and CONTEXT in code.co_varnames for code in _backend_code(package.origin)):
        return None
    return (
        f"This version of django_pgqueue can't run jobs with anyio {version('anyio')}: a timeout would not stop the "
        "calls in its threads, so a retry could overlap them. Run: pip install --upgrade anyio django-pgqueue-jobs. If "
        "both are up to date, install anyio 4.17."
    )


def _backend_code(package_file: str) -> Iterator[CodeType]:
    """Read the functions without importing them, which would slow the start of children that never use anyio."""
    backend: Any = PathFinder.find_spec("_asyncio", [str(Path(package_file).with_name("_backends"))])
    unread = [backend.loader.get_code(backend.name)] if backend else []
    while unread:
        yield (code := unread.pop())
        unread += [each for each in code.co_consts if isinstance(each, CodeType)]
