"""
What a task is doing now: its Python stack, which a child shows its supervisor in a file that both have open.

The child is asked first, by an order. Its answer is exact, and reading the frames is safe, because the thread that does
it has the interpreter. If no answer comes, C code holds the interpreter. Then the supervisor sends a signal, at which
Python's `faulthandler` writes the stacks of all threads. It does so without the interpreter, and reads frames that
change meanwhile if other threads run; but in this case none does.
"""

import faulthandler
import os
import re
import signal
import traceback
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from .claim_table import file_without_name

# A signal that hardly any project uses, where there is one.
DUMP_SIGNAL: int = getattr(signal, "SIGRTMIN", signal.SIGUSR2)

# The function that calls the task is the last in this module. What is below it in the stack is the worker's own.
CALLER = str(Path(__file__).parent.parent / "slots" / "interruption.py")

_END = "\nend of job %d\n"
_THREAD = re.compile(r"^(?:Current thread|Thread) .*$", re.MULTILINE)
_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)


class StackFile:
    """The file *descriptor*. Both processes share the position in it, too."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    @classmethod
    def create(cls) -> "StackFile":
        return cls(file_without_name())

    def close(self) -> None:
        os.close(self.descriptor)

    # ---- for the child

    def enable_dumps(self) -> None:
        """From now on write the stacks of all threads when DUMP_SIGNAL arrives."""
        faulthandler.register(DUMP_SIGNAL, self.descriptor)

    def show(self, job_id: int, stack: str) -> None:
        """Write *stack*, the answer to the order about a job."""
        os.write(self.descriptor, (stack + _END % job_id).encode(errors="backslashreplace"))

    # ---- for the supervisor

    def clear(self) -> None:
        os.truncate(self.descriptor, 0)
        os.lseek(self.descriptor, 0, os.SEEK_SET)

    def answer(self, job_id: int) -> str | None:
        """Return the answer to the order about a job, or ``None`` if there is none yet."""
        text, end, _ = self._read().partition(_END % job_id)
        return text if end else None

    def dumped(self) -> list[str]:
        """Return the stack of each task among those that the signal has brought so far."""
        _, *threads = _THREAD.split(self._read())
        stacks = []
        for thread in threads:
            frames = [
                traceback.FrameSummary(name, int(line), function) for name, line, function in _FRAME.findall(thread)
            ]
            if any(frame.filename == CALLER for frame in frames):
                stacks.append(stack_text(reversed(frames)))
        return stacks

    def _read(self) -> str:
        size = os.fstat(self.descriptor).st_size
        return os.pread(self.descriptor, size, 0).decode(errors="replace")


def stack_text(frames: Iterable[traceback.FrameSummary]) -> str:
    """Return the frames of a task as in a traceback, the innermost last. *frames* may begin with the worker's own."""
    return "".join(traceback.StackSummary.from_list(_of_task(list(frames))).format())


def _of_task(frames: Sequence[traceback.FrameSummary]) -> Iterator[traceback.FrameSummary]:
    ours = [table_index for table_index, frame in enumerate(frames) if frame.filename == CALLER]
    yield from frames[ours[-1] + 1 if ours else 0 :]
