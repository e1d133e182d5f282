"""
Find the lines of a traceback that are about the project's own code, which people look for first.

A frame is the project's own if its file is not under ``site-packages`` or ``dist-packages``, nor in Python's library or
this package. That is decided from the text alone, because it may come from a machine with other paths.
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
    """Successive lines of a traceback. *is_own* says whether they are about the project's own code."""

    text: str
    is_own: bool


def parts(traceback: str) -> list[Part]:
    """Cut *traceback* wherever lines about the project's own code begin or end."""
    lines = _lines(traceback.splitlines(keepends=True))
    return [
        Part("".join(line for line, _is_own in group), is_own) for is_own, group in groupby(lines, lambda pair: pair[1])
    ]


def is_own_file(path: str) -> bool:
    path = path.replace("\\", "/")
    return not (LIBRARY.search(path) or path.startswith(LIBRARY_ROOTS))


def _lines(lines: list[str]) -> Iterator[tuple[str, bool]]:
    """Yield each line, and whether it is the head of a frame of the project's own or is indented below one."""
    is_own, deeper = False, None
    for line in lines:
        if frame := FRAME.match(line):
            is_own, deeper = is_own_file(frame["file"]), f"{frame['margin']}  "
        elif deeper is None or not line.startswith(deeper):
            is_own, deeper = False, None
        yield line, is_own
