"""
Tell the project's code from that of libraries, and find the project's line that is responsible for an error.

A file belongs to the project unless it is in ``site-packages``, ``dist-packages``, the standard library or this
package. Only its path is used, because a stored traceback may come from another host.
"""

import inspect
import re
import sysconfig
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any

from .errors import OWN_DIRECTORY, exception_chain, get_traceback

LIBRARY = re.compile(r"(^|/)(site-packages|dist-packages|lib(64)?/python\d(\.\d+)?|python\d+\.zip)/")
LIBRARY_ROOTS = tuple(
    root.replace("\\", "/") for root in (f"{sysconfig.get_path('stdlib')}/", OWN_DIRECTORY, "<frozen ")
)

Frames = list[tuple[FrameType, int]]  # With their line numbers, outermost first.


def is_project_file(path: str) -> bool:
    path = path.replace("\\", "/")
    return not (LIBRARY.search(path) or path.startswith(LIBRARY_ROOTS))


def of_error(error: BaseException, task_path: str) -> str:
    """Return `of_frames` for the traceback of *error* or, failing that, for those of its causes."""
    for link in exception_chain(error):
        if location := of_frames(list(traceback.walk_tb(get_traceback(link))), task_path):
            return location
    return ""


def of_frames(frames: Frames, task_path: str) -> str:
    """
    Return ``file:line`` for the project's innermost frame among *frames*, or "".

    The package of *task_path* always counts as the project, which may be installed like a library.
    """
    task_package = _top_level_package(task_path.rpartition(":")[2])  # without the prefix of a task source
    for frame, line in reversed(frames):
        path = frame.f_code.co_filename
        if not path.endswith(".py"):  # generated code, or a compiled extension
            continue
        if is_project_file(path) or _top_level_package(str(frame.f_globals.get("__name__"))) == task_package:
            return f"{path}:{line}"
    return ""


def of_function(function: Callable[..., Any]) -> str:
    """Return ``file:line`` for the definition of *function*, or "". A call with wrong arguments leaves no frame."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code is None or code.co_filename.startswith(OWN_DIRECTORY):
        return ""
    return f"{code.co_filename}:{code.co_firstlineno}"


def _top_level_package(dotted_path: str) -> str:
    return dotted_path.partition(".")[0]
