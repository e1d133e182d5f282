"""
Send ``task_finished``, and so the alerts, for the dead letters that no child has been told of when the worker exits.

A job whose process dies is often the last of a burst. Receivers may expect a child's setup, so one more is started.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace

from django_pgqueue.core import clock
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.process import ChildProcess
from django_pgqueue.worker.ipc.protocol import MAX_CLAIMS_PER_LINE

logger = logging.getLogger("django_pgqueue")

MAX_SECONDS = 60.0
POLL_SECONDS = 0.1


def send_last_signals(config: WorkerConfig, name: str, job_ids: Sequence[int], may_wait: Callable[[], bool]) -> None:
    """Have a child of the worker *name* send the signals. Wait while *may_wait* returns true, at most MAX_SECONDS."""
    until = clock.now() + MAX_SECONDS
    try:
        # The child of a burst declares no schedules, and waits for the supervisor before it exits.
        child = ChildProcess(replace(config, burst=True, schedules=False), name, claims_jobs=False)
    except OSError as error:
        logger.warning("Could not start a child to send task_finished for %d dead letter(s): %s", len(job_ids), error)
        return
    with closing(child):
        for start in range(0, len(job_ids), MAX_CLAIMS_PER_LINE):
            child.send_task_finished([*job_ids[start : start + MAX_CLAIMS_PER_LINE]])
        child.stop(MAX_SECONDS)
        while child.exit_code() is None and clock.now() < until and may_wait():
            child.wait(POLL_SECONDS)
        if child.exit_code() != 0:
            child.kill()
            logger.warning("task_finished and the email may not have been sent for %d dead letter(s).", len(job_ids))
