"""
The claims that a child holds, in memory that its supervisor maps, too, and that outlives the child.

The file consists of words of eight bytes. First stand the vital signs (`Vitals`), then the number of claims, then an
entry for each claim: its job's id, its version, its deadline and its state. A word is written at once, and the state
is written last, so a reader never takes half an entry for a claim. A claim that is read twice, or with an older
version, does no harm, because every statement about a claim compares the version.

Supervisor and child may be of different releases; `messages` says why. A new vital sign is added behind the others. The
supervisor tells its child how many there are in its table, and the length of the file tells the capacity.

Moments are seconds of the monotonic clock, which all processes of a machine share. Zero means "never".
"""

import mmap
import os
import struct
import tempfile
from typing import NamedTuple

from django_pgqueue.core.outcomes import Claim

_WORD_BYTES = 8
_ENTRY = struct.Struct("=qqdq")  # id, version, deadline, state
_ENTRY_WORDS = _ENTRY.size // _WORD_BYTES
_ID, _VERSION, _DEADLINE = -3, -2, -1  # in words, relative to the state
_FREE, _BUFFERED, _STARTED, _FINISHED = 0, 1, 2, 3


class ClaimState(NamedTuple):
    """
    A claim is buffered until its task has *started*. Once the task is *finished*, its end is still to be settled.

    The task must have ended at the moment *deadline*; zero if it has none.
    """

    claim: Claim
    started: bool
    deadline: float = 0.0
    finished: bool = False


class Vitals(NamedTuple):
    """
    What supervisor and child let each other know all the time. Each is a moment.

    The child writes:
    *looped*: its control loop turned.
    *worked*: its control loop turned, and the database did what it was asked.
    *breathed*: another thread of its interpreter ran.
    *rests_since*: it began the look after which it had a free slot and no job for it; zero while it finds enough jobs.
    *found_at* is not written any more, and keeps the place of what follows.
    *hears_since*: it began to listen for notifications itself; zero while it does not.

    The supervisor writes:
    *leased_until*: the first of the leases that it renewed last will end.
    *leads_since*: this worker became the one that is woken by notifications; zero while it is not.
    *claims_until*: a lease will have passed since a renewal was last possible, so the child must claim no more.
    """

    loop_alive_at: float = 0.0
    database_ok_at: float = 0.0
    interpreter_alive_at: float = 0.0
    leased_until: float = 0.0
    idle_since: float = 0.0
    found_at: float = 0.0
    leader_since: float = 0.0
    listening_since: float = 0.0
    claims_until: float = 0.0


class ClaimTable:
    """
    The child adds, changes and removes claims; its supervisor reads them.

    The place of a claim is the index of its state, in words.
    """

    def __init__(self, descriptor: int, vital_signs: int = len(Vitals._fields)) -> None:
        """Map the file *descriptor*, which begins with so many *vital_signs*."""
        self.descriptor = descriptor
        self.vital_signs = vital_signs
        self._map = mmap.mmap(descriptor, 0)
        self._words = memoryview(self._map).cast("q")
        self._moments = memoryview(self._map).cast("d")
        self._count_at = vital_signs
        first = vital_signs + 1
        self.capacity = (len(self._words) - first) // _ENTRY_WORDS
        self._entries = slice(first * _WORD_BYTES, first * _WORD_BYTES + self.capacity * _ENTRY.size)
        self._free = [first + entry * _ENTRY_WORDS + _ENTRY_WORDS - 1 for entry in reversed(range(self.capacity))]

    @classmethod
    def create(cls, capacity: int) -> "ClaimTable":
        """Make an empty table for up to *capacity* claims."""
        descriptor = file_without_name()
        try:
            os.truncate(descriptor, (len(Vitals._fields) + 1) * _WORD_BYTES + capacity * _ENTRY.size)
            return cls(descriptor)
        except BaseException:
            os.close(descriptor)
            raise

    def add(self, claim: Claim) -> int:
        """Publish *claim* as buffered and return its place."""
        table_index = self._free.pop()
        self._words[table_index + _ID], self._words[table_index + _VERSION] = claim
        self._moments[table_index + _DEADLINE] = 0.0
        self._write_count()  # before the state, because a table that counts no claims is not read
        self._write_state(table_index, _BUFFERED)
        return table_index

    def start(self, table_index: int) -> None:
        """Say that the task of the claim at *place* may begin at any moment from now on."""
        self._write_state(table_index, _STARTED)

    def set_deadline(self, table_index: int, deadline: float) -> None:
        """Say that the task of the claim at *place* must have ended at the moment *deadline*."""
        self._moments[table_index + _DEADLINE] = deadline

    def finish(self, table_index: int) -> None:
        """Say that the task of the claim at *place* is over, and not to blame if this process dies."""
        self._write_state(table_index, _FINISHED)

    def remove(self, table_index: int) -> None:
        """Forget the claim at *place*."""
        self._write_state(table_index, _FREE)
        self._free.append(table_index)
        self._write_count()

    def read(self) -> list[ClaimState]:
        """Return the claims held at this moment."""
        if not self.count():
            return []
        return [
            ClaimState(Claim(job_id, version), state == _STARTED, deadline, state == _FINISHED)
            for job_id, version, deadline, state in _ENTRY.iter_unpack(self._map[self._entries])
            if state != _FREE
        ]

    def count(self) -> int:
        """Return how many claims are held at this moment, without reading them."""
        return self._words[self._count_at]

    def set_vitals(self, **moments: float) -> None:
        """Write vital signs by name. Each has one thread that writes it."""
        for name, moment in moments.items():
            index = Vitals._fields.index(name)
            if index < self.vital_signs:
                self._moments[index] = moment

    def vitals(self) -> Vitals:
        """Return the vital signs as they stand."""
        return Vitals(*self._moments[: min(self.vital_signs, len(Vitals._fields))])

    def close(self) -> None:
        self._words.release()
        self._moments.release()
        self._map.close()
        os.close(self.descriptor)

    def _write_count(self) -> None:
        self._words[self._count_at] = self.capacity - len(self._free)

    def _write_state(self, table_index: int, state: int) -> None:
        self._words[table_index] = state


def file_without_name() -> int:
    """Return the descriptor of a new file that ends with the last process that has it open."""
    if hasattr(os, "memfd_create"):  # Linux; a disk may be full or read-only
        return os.memfd_create("django_pgqueue claims")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
