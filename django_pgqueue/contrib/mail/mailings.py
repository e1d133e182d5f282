"""
Choose the priority of a message's job, so that a mailing delays neither other mail nor, for long, ordinary jobs.

A mailing has the priority of ordinary jobs, because below them it could starve. It takes turns with them, because its
concurrency limit lets only a few of its jobs into the queue at a time.
"""

import secrets
import time
from typing import Any

from django_pgqueue import sources

from . import senders

MAILING_SIZE, MAILING_SECONDS = 20, 60  # A sender that queues more messages in that time is sending a mailing.
MIN_PRIORITY = -100
LIMIT_KEY = "django_pgqueue_mailing"


def choose_priority(number: int, usual: int) -> int:
    """Count *number* more messages of the caller, and return their priority. *usual* is the setting PRIORITY."""
    origin = sources.current_origin()
    if origin and origin.priority > 0:  # An urgent task's mail is just as urgent.
        return max(usual, origin.priority)
    if _count_recent_messages(number) > MAILING_SIZE:
        return 0 if usual > 0 else max(usual - 1, MIN_PRIORITY)
    if origin and usual > 1:  # A view's mail then passes a newsletter that has a job for each reader.
        return usual - 1
    return usual


def _count_recent_messages(new: int) -> int:
    times, now = (senders.current() or senders.Sender()).times, time.monotonic()
    recent = [each for each in times if now - each < MAILING_SECONDS] + [now] * new
    times[:] = recent[-MAILING_SIZE:]
    return len(recent)


def with_priority(task: Any, priority: int) -> Any:
    """Return *task* with *priority*, and unless that is positive, with the concurrency limit of mailings."""
    task = task.using(priority=priority)
    # Without a limit_key, the settings have given all mail one limit. See conf.task_options().
    return task.using(limit_key=LIMIT_KEY) if task.limit_key and task.priority <= 0 else task


def tags(number: int) -> dict[str, Any]:
    """Return the metadata by which operators select the mail of the caller, or this call's *number* messages."""
    found: dict[str, Any] = {}
    if sender := senders.current():
        origin = sources.current_origin()
        found = {"sent_by": origin.job_id} if origin else {"sent_in": sender.tag}
        if sender.name:
            found["sent_from"] = sender.name
    if number > 1:
        found["mailing"] = secrets.token_hex(6)
    return found
