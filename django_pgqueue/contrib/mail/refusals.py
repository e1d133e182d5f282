"""
Describe the server's refusals, in a job's error and in its metadata.

One job can't both retry and be a dead letter. So if a message has both kinds of refusal, another job reports the
permanent ones. The first job may then succeed, and its metadata says whom it hasn't reached.
"""

import smtplib
from collections import defaultdict
from typing import Any

from django.utils.text import Truncator

from django_pgqueue.models import Job

from .replies import Reply

REFUSED, DEAD_LETTERS = "refused", "dead_letters"  # the keys in the metadata
MAX_NOTED_CHARS = 2_000  # Lists and searches skip a job's metadata if it is very large.


def describe(refusals: dict[str, Reply]) -> str:
    addresses = defaultdict(list)
    for address, reply in refusals.items():
        addresses[reply.text].append(address)
    return "; ".join(f"{text} (for {', '.join(refused)})" for text, refused in addresses.items())


def as_smtp_error(description: str) -> Exception | None:
    """Return the server's reply with which *description* begins, if any. Dead letters are grouped by its codes."""
    code, _, text = description.partition(" ")
    return smtplib.SMTPResponseException(int(code), text) if code.isdecimal() else None


def note(database: str, job_id: int, description: str, dead_letter_id: int) -> None:
    """
    Add a refusal and the job that reports it to the metadata of the job *job_id*, in the caller's transaction.

    ``context.save_metadata()`` would commit by itself, and write nothing if the job has just been cancelled.
    """
    jobs = Job.objects.using(database).filter(pk=job_id)
    metadata = jobs.select_for_update(no_key=True).values_list("metadata", flat=True).first() or {}
    refused = "; ".join(filter(None, [metadata.get(REFUSED), description]))
    metadata[REFUSED] = Truncator(refused).chars(MAX_NOTED_CHARS, truncate="...")
    metadata[DEAD_LETTERS] = [*metadata.get(DEAD_LETTERS, ()), dead_letter_id]
    jobs.update(metadata=metadata)


def without_notes(metadata: dict[str, Any]) -> dict[str, Any]:
    """Return the *metadata* for another job of the same message."""
    return {key: value for key, value in metadata.items() if key not in (REFUSED, DEAD_LETTERS)}
