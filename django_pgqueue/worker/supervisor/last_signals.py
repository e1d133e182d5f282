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
MIN_SECONDS_FOR_URLS = 20.0


def config_within(seconds: float, config: WorkerConfig, startup_seconds: float | None) -> WorkerConfig:
    """
    Return *config* for a child that has only *seconds*, given that the worker's first took *startup_seconds* to start.

    Unless there is ample time, it doesn't import the URLs: missing their receivers is better than losing all alerts.
    """
    needed = max(2 * (startup_seconds or MAX_SECONDS), MIN_SECONDS_FOR_URLS)
    if not config.imports_urls or min(seconds, MAX_SECONDS) >= needed:
        return config
    logger.info(
        "To exit in time, the last task_finished signals are sent without importing the URLs and template tags."
    )
    return replace(config, imports_urls=False)


def send_last_signals(config: WorkerConfig, name: str, job_ids: Sequence[int], may_wait: Callable[[], bool]) -> None:
    """Have a child of the worker *name* send the signals. Wait while *may_wait* returns true, at most MAX_SECONDS."""
    until = clock.now() + MAX_SECONDS
    try:
        # Use burst mode for any worker: such a child declares no schedules, and waits for the supervisor to stop it.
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
