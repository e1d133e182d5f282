"""
Every word between a supervisor and its child. The memory that they share is in `claim_table`.

The child's standard input brings a line that says what to do, a `StartMessage`, and then orders. Single bytes in a second
pipe wake the child, since its control loop can wait for a byte but not for a line. The child answers with single bytes
in a third pipe, and with its exit code.

The two may be of different releases: a package is installed before its workers restart, and meanwhile a supervisor
starts each new child from the new files. So `worker.entry` stays where a child starts, and what is written here keeps
its meaning. A release may add words, and fields that have a default. The other side passes over what it does not know.
"""

import json
import select
import signal
from typing import NamedTuple

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.worker.config import WorkerConfig

# Bytes that a supervisor sends.
WAKE = b"w"  # there are jobs
SCAN = b"l"  # there may be jobs
MORE = b"m"  # the same, said by supervisors of the first release when another child had more than it could take

# Bytes that a child sends.
STARTED = b"s"  # it is ready
MORE_JOBS = b"m"  # there are more jobs than it could take
IDLE = b"r"  # it has a free slot, and found no job for it
RETIRING = b"e"  # it claims no more jobs, and ends after those that it has
SUSPECT = b"d"  # a task was interrupted in it and may have kept a lock: replace it as soon as possible

EXIT_RETIRED = 10  # the exit code of a child that retired

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

# The supervisor's pipe does not block, and takes a line of at most PIPE_BUF bytes either whole or not at all.
MAX_CLAIMS_PER_LINE = max(select.PIPE_BUF // 64, 1)


class StartMessage(NamedTuple):
    """
    What a child is told first.

    *owner* begins every name under which it claims jobs, *application_name* is the one of its database sessions.
    *claim_table*, *voice* and *wake_pipe* are descriptors: of the `ClaimTable`, which has so many *vital_signs*, of the
    pipe to write bytes to, and of the one to read them from. *stack_file* is that of the `StackFile`, if the supervisor
    has one, and *figures* that of the `figures_pipe`. *python_path* is the PYTHONPATH of the supervisor.
    """

    config: WorkerConfig
    owner: str
    application_name: str
    claim_table: int
    status_pipe: int
    wake_pipe: int
    python_path: str | None
    vital_signs: int = 8  # as many as the first release had, which does not say so
    figures: int | None = None
    stack_file: int | None = None

    def to_line(self) -> bytes:
        values = self._asdict()
        values["config"] = self.config.to_json()
        values["holdings"] = values.pop("claim_table")  # its name in the first release
        values["voice"] = values.pop("status_pipe")
        return _line(**values)

    @classmethod
    def from_line(cls, line: str) -> "StartMessage":
        values = json.loads(line)
        values["config"] = WorkerConfig.from_json(values["config"])
        values["claim_table"] = values.pop("holdings")
        values["status_pipe"] = values.pop("voice")
        return cls(**{name: value for name, value in values.items() if name in cls._fields})


class Stop(NamedTuple):
    """Claim no more jobs, and end within *grace* seconds."""

    grace: float


class Retire(NamedTuple):
    """Claim no more jobs, and end after those that are in hand."""


class ClaimsLost(NamedTuple):
    """End the tasks of *claims*, which other workers have taken or, if *are_cancelled*, people have cancelled."""

    claims: list[Claim]  # at most CLAIMS_IN_A_LINE
    are_cancelled: bool = False


class RefreshPauses(NamedTuple):
    """Look up which queues are paused, start none of their jobs, and give back those that have not started."""


class SendTaskFinished(NamedTuple):
    """Send ``task_finished`` for jobs that became dead letters when their process died."""

    job_ids: list[int]  # at most CLAIMS_IN_A_LINE


class ShowStack(NamedTuple):
    """Write into the `StackFile` what the task of the job is doing now."""

    job_id: int


Command = Stop | Retire | ClaimsLost | RefreshPauses | SendTaskFinished | ShowStack


def encode_command(order: Command) -> bytes:
    match order:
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
    """Return the order that *line* contains, or ``None`` for one that this release does not know."""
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
