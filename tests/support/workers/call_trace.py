"""
Record the package's functions as they are called, from all threads and processes in one file.

A worker records its calls if this module is in MORE_APPS, and CALL_TRACE names the file.
"""

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType
from typing import NamedTuple

import django_pgqueue

PACKAGE = f"{Path(django_pgqueue.__file__).parent}/"
TOOL_ID = 4  # Python reserves 0, 1, 2 and 5 for debuggers, coverage and the like.


class Call(NamedTuple):
    function: str  # its qualified name
    file: str  # relative to the package
    thread: str


def read(path: Path) -> list[Call]:
    *lines, _unfinished = path.read_text().split("\n")
    return [Call(*line.split("\t")) for line in lines]


@contextmanager
def recording(path: Path) -> Iterator[None]:
    descriptor = _start(path)
    try:
        yield
    finally:
        sys.monitoring.free_tool_id(TOOL_ID)
        os.close(descriptor)


def _start(path: Path) -> int:
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def record(code: CodeType, offset: int) -> object:
        if not code.co_filename.startswith(PACKAGE):
            return sys.monitoring.DISABLE
        call = Call(code.co_qualname, code.co_filename.removeprefix(PACKAGE), threading.current_thread().name)
        return os.write(descriptor, ("\t".join(call) + "\n").encode())

    sys.monitoring.use_tool_id(TOOL_ID, __name__)
    sys.monitoring.register_callback(TOOL_ID, sys.monitoring.events.PY_START, record)
    sys.monitoring.set_events(TOOL_ID, sys.monitoring.events.PY_START)
    return descriptor


if "CALL_TRACE" in os.environ:
    _start(Path(os.environ["CALL_TRACE"]))
