"""
The messages between a supervisor and its child. Their shared memory is described in `claim_table`.

The child reads JSON lines from its standard input: a `StartMessage`, then commands. Single bytes on a second pipe wake
it, because its control loop can wait for a byte but not for a whole line. The child reports back with single bytes on a
third pipe, and with its exit code.

The two may be from different releases: between installing an upgrade and restarting the workers, an old supervisor
starts its children from the new files. `worker.entry` must therefore remain the child's entry point, and existing
messages must keep their meaning. A release may add messages, and fields with defaults. Both sides ignore what they
don't recognize.
"""

import json
import signal
from typing import NamedTuple

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.core.system import ATOMIC_WRITE_BYTES
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.system import KEYBOARD_SIGNALS, Inherited

# Bytes that a supervisor sends.
WAKE = b"w"  # Jobs are available.
SCAN = b"l"  # Jobs may be available.
MORE = b"m"  # Like SCAN. The first release sends it when another child found more jobs than it could claim.

# Bytes that a child sends.
STARTED = b"s"  # The child is ready.
MORE_JOBS = b"m"  # It found more jobs than it could claim, or is no longer idle.
IDLE = b"r"  # It has a free slot and found no job for it.
RETIRING = b"e"  # It claims no more jobs and exits after those in flight.
SUSPECT = b"d"  # A task may be blocking others, as with a lock that it has left held: replace the child soon.

EXIT_RETIRED = 10  # The exit code of a retired child.
EXIT_REJECTED = 11  # That of a burst's child whose credentials the database rejects.

STOP_SIGNALS = (signal.SIGTERM, *KEYBOARD_SIGNALS)

# The command pipe is non-blocking. A line must be written either completely or not at all.
MAX_CLAIMS_PER_LINE = max(ATOMIC_WRITE_BYTES // 64, 1)

# The JSON keys of `StartMessage` fields that have been renamed since a release.
_WIRE_KEYS = {"claim_table": "holdings", "status_pipe": "voice", "stats": "figures"}


class StartMessage(NamedTuple):
    """
    The first line that a child reads.

    *owner* is the prefix of every name under which the child claims jobs. *application_name* identifies its database
    sessions. *python_path* is the supervisor's PYTHONPATH. *vital_signs* is the number of vitals in the claim table.

    *claim_table*, *status_pipe*, *wake_pipe*, *stats* and *stack_file* are inherited file descriptors. Supervisors of
    earlier releases don't provide the last two.

    The child sends ``task_finished`` for the jobs *dead_letters* before it claims any; see `SendTaskFinished`.
    """

    config: WorkerConfig
    owner: str
    application_name: str
    claim_table: Inherited
    status_pipe: Inherited
    wake_pipe: Inherited
    python_path: str | None
    vital_signs: int = 8  # The first release has eight, and doesn't send this field.
    stats: Inherited | None = None
    stack_file: Inherited | None = None
    dead_letters: tuple[int, ...] = ()

    def to_line(self) -> bytes:
        values = self._asdict()
        values["config"] = self.config.to_json()
        return _line(**{_WIRE_KEYS.get(name, name): value for name, value in values.items()})

    @classmethod
    def from_line(cls, line: str) -> "StartMessage":
        values = json.loads(line)
        values["config"] = WorkerConfig.from_json(values["config"])
        values["dead_letters"] = tuple(values.get("dead_letters", ()))
        keys = {name: _WIRE_KEYS.get(name, name) for name in cls._fields}
        return cls(**{name: values[key] for name, key in keys.items() if key in values})


class Stop(NamedTuple):
    """Stop claiming jobs and exit within *grace* seconds."""

    grace: float


class Retire(NamedTuple):
    """Stop claiming jobs and exit after those in flight have finished."""


class ClaimsLost(NamedTuple):
    """Interrupt the tasks of *claims*. Other workers took over the jobs or, if *are_cancelled*, they were cancelled."""

    claims: list[Claim]  # At most MAX_CLAIMS_PER_LINE.
    are_cancelled: bool = False


class RefreshPauses(NamedTuple):
    """Reload the paused queues and tasks, and release their jobs that have not started yet."""


class SendTaskFinished(NamedTuple):
    """Send ``task_finished`` for jobs that became dead letters when their process died."""

    job_ids: list[int]  # At most MAX_CLAIMS_PER_LINE.


class ShowStack(NamedTuple):
    """Write the current stack of the job's task to the `StackFile`."""

    job_id: int


Command = Stop | Retire | ClaimsLost | RefreshPauses | SendTaskFinished | ShowStack


def encode_command(command: Command) -> bytes:
    match command:
        case Stop(grace):
            return _line(word="stop", grace=grace)
        case Retire():
            return _line(word="retire")
        case RefreshPauses():
            return _line(word="pauses")
        case SendTaskFinished(job_ids):
            return _line(word="announce", job_ids=job_ids)
        case ShowStack(job_id):
            return _line(word="stack", job_id=job_id)
        case ClaimsLost(claims, are_cancelled):
            return _line(word="cancelled" if are_cancelled else "lost", claims=claims)


def decode_command(line: str) -> Command | None:
    """Return the command in *line*, or ``None`` if this release doesn't know it."""
    match json.loads(line):
        case {"word": "stop", "grace": grace}:
            return Stop(grace)
        case {"word": "retire"}:
            return Retire()
        case {"word": "pauses"}:
            return RefreshPauses()
        case {"word": "announce", "job_ids": job_ids}:
            return SendTaskFinished(job_ids)
        case {"word": "stack", "job_id": job_id}:
            return ShowStack(job_id)
        case {"word": "lost" | "cancelled" as word, "claims": claims}:
            return ClaimsLost([Claim(*claim) for claim in claims], are_cancelled=word == "cancelled")
    return None


def _line(**values: object) -> bytes:
    return json.dumps(values).encode() + b"\n"
