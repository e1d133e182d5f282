"""
Tell a call what to do, and record what it did.

Both use files, so a rollback or another schema doesn't affect them. The calls of a cell append to one file, whose order
shows which of them overlapped.
"""

import os
import time
from pathlib import Path
from typing import NamedTuple

from django_pgqueue import Fail, Retry
from tests.support.app.models import Mark

POLL_SECONDS = 0.05


class Event(NamedTuple):
    kind: str  # "start", "end" or "handled"
    call_name: str


def tell(call_name, *steps):
    """Give a call its *steps*, which `perform` describes. A call that is waiting continues with the new ones."""
    draft = _path(f"{call_name}.draft")
    draft.write_text(" ".join(steps))
    draft.replace(_path(f"{call_name}.steps"))


def perform(call_name, secrets):
    """Be the body of a task. Without steps, it succeeds."""
    record("start", call_name)
    try:
        while (steps := _read(f"{call_name}.steps").split()) == ["wait"]:
            time.sleep(POLL_SECONDS)
        for step in steps:
            _take_step(step, call_name, secrets)
    finally:
        record("end", call_name)


def _take_step(step, call_name, secrets):
    if step == "write":
        Mark.objects.create(note=call_name)
        return
    raise {
        "raise": ValueError(f"The provider refused {secrets}."),
        "raise_key_error": KeyError(call_name),
        "raise_type_error": TypeError(call_name),
        "fail": Fail(f"The provider will never accept {secrets}."),
        "retry_later": Retry("1h"),
    }[step]


def record(kind, call_name):
    with _path(f"{call_name.partition('.')[0]}.events").open("a") as file:
        file.write(f"{kind} {call_name}\n")


def events(cell_name):
    complete_lines = _read(f"{cell_name}.events").split("\n")[:-1]
    return [Event(*line.split()) for line in complete_lines]


def forget_events(cell_name):
    _path(f"{cell_name}.events").unlink(missing_ok=True)


def _read(file_name):
    path = _path(file_name)
    return path.read_text() if path.exists() else ""


def _path(file_name):
    return Path(os.environ["COMBINATIONS_FOLDER"], file_name)
