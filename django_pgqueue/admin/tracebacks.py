"""
Split a traceback into project frames and library frames, so that the admin can highlight the former.

A frame belongs to the project unless its file is in ``site-packages``, ``dist-packages``, the standard library or this
package. Only the text is used, because the traceback may come from a host with different paths.
"""

import re
import sysconfig
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

FRAME = re.compile(r'(?P<margin>[ |+]*)File "(?P<file>[^"]+)", line \d+')
LIBRARY = re.compile(r"(^|/)(site-packages|dist-packages|lib(64)?/python\d(\.\d+)?|python\d+\.zip)/")
LIBRARY_ROOTS = (f"{sysconfig.get_path('stdlib')}/", f"{Path(__file__).resolve().parent.parent}/", "<frozen ")


class Part(NamedTuple):
    """Consecutive lines of a traceback. *is_own* is true for frames in the project's code."""

    text: str
    is_own: bool


def parts(traceback: str) -> list[Part]:
    """Split *traceback* at each boundary between project frames and other lines."""
    lines = _lines(traceback.splitlines(keepends=True))
    return [
        Part("".join(line for line, _is_own in group), is_own) for is_own, group in groupby(lines, lambda pair: pair[1])
    ]


def is_own_file(path: str) -> bool:
    path = path.replace("\\", "/")
    return not (LIBRARY.search(path) or path.startswith(LIBRARY_ROOTS))


def _lines(lines: list[str]) -> Iterator[tuple[str, bool]]:
    """Yield each line and whether it belongs to a project frame, as its header or its indented source."""
    is_own, body_indent = False, None
    for line in lines:
        if frame := FRAME.match(line):
            is_own, body_indent = is_own_file(frame["file"]), f"{frame['margin']}  "
        elif body_indent is None or not line.startswith(body_indent):
            is_own, body_indent = False, None
        yield line, is_own
