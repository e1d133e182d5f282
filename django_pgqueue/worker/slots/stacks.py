"""What the task of a job is doing now, as far as this child can tell."""

import traceback
from collections.abc import Iterable

from django_pgqueue.worker.ipc.stack_file import stack_text

from .job import JobInHand


def stack_of(job_id: int, running: Iterable[JobInHand]) -> str:
    """Return the Python stack of a job's task, the innermost call last, or "" if it is not among those *running*."""
    for job in running:
        if job.claim.job_id == job_id and job.code is not None:
            # Without the values of variables, which may be secrets.
            frames = traceback.StackSummary.extract(iter(job.code.frames()), capture_locals=False)
            return stack_text(reversed(frames))
    return ""
