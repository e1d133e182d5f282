"""
Record job executions: each appends its job number and a timestamp to a per-process file.

This costs every system the same few microseconds. Runs are validated against the record: a missing number is a lost
job, and a repeated number is a duplicate. Paced producers record their commits the same way, in another directory.
A task that records its end too does so under a negative number.
Timestamps use the monotonic clock, which all processes share.

The workers of other systems import this module, so it uses only the standard library.
"""

import os
import struct
import time
from pathlib import Path

RECORD = struct.Struct("<qq")  # Job number, nanoseconds.

_folder = os.environ.get("BENCH_RECORDS", "")
_pack = RECORD.pack
_file = -1


def record(number: int, began_ns: int = 0) -> None:
    """Record that job *number* started now, or at *began_ns*."""
    if _file < 0:
        _open()
    os.write(_file, _pack(number, began_ns or time.monotonic_ns()))


def _open() -> None:
    global _file
    _file = os.open(f"{_folder}/{os.getpid()}", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)


def _forget() -> None:
    global _file
    _file = -1


os.register_at_fork(after_in_child=_forget)


class Records:
    """Reads the records in *folder*."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)

    def count(self) -> int:
        return sum(entry.stat().st_size for entry in os.scandir(self.folder)) // RECORD.size

    def processes(self) -> int:
        """Return the number of processes that have written a record."""
        return sum(entry.stat().st_size > 0 for entry in os.scandir(self.folder))

    def read(self) -> list[tuple[int, int]]:
        """Return all (number, nanoseconds) pairs in time order."""
        found = [pair for path in self.folder.iterdir() for pair in RECORD.iter_unpack(path.read_bytes())]
        return sorted(found, key=lambda pair: pair[1])

    def timestamps(self) -> dict[int, int]:
        """Map each number to its timestamp. Numbers must be unique."""
        return dict(self.read())

    def pids(self) -> dict[int, int]:
        """Map each number to the process that recorded it."""
        return {
            number: int(path.name)
            for path in self.folder.iterdir()
            for number, _ in RECORD.iter_unpack(path.read_bytes())
        }

    def first_of_each(self) -> list[int]:
        """Return the timestamp of each process's first record."""
        return sorted(RECORD.unpack(path.read_bytes()[: RECORD.size])[1] for path in self.folder.iterdir())
