"""
Describe the server's refusals, in a job's error and in its metadata.

One job can't both retry and be a dead letter. So if a message has both kinds of refusal, another job reports the
permanent ones. The first job may then succeed, and its metadata says whom it hasn't reached.
"""

import smtplib
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from django.utils.text import Truncator

from django_pgqueue.models import Job

from .replies import Envelope, Reply

REFUSED, DEAD_LETTERS, PROGRESS = "refused", "dead_letters", "_progress"  # the keys in the metadata
MAX_NOTED_CHARS = 2_000  # Lists and searches skip a job's metadata if it is very large.


class Progress(NamedTuple):
    """The *total* of addresses for which a job has asked the server, and those that it has *handed_over* to others."""

    total: int
    handed_over: list[str]


def describe(refusals: dict[str, Reply]) -> str:
    addresses = defaultdict(list)
    for address, reply in refusals.items():
        addresses[reply.text].append(address)
    return "; ".join(f"{text} (for {', '.join(refused)})" for text, refused in addresses.items())


def as_smtp_error(description: str) -> Exception | None:
    """Return the server's reply with which *description* begins, if any. Dead letters are grouped by its codes."""
    code, _, text = description.partition(" ")
    return smtplib.SMTPResponseException(int(code), text) if code.isdecimal() else None


@contextmanager
def changing_metadata(database: str, job_id: int) -> Iterator[dict[str, Any]]:
    """
    Lock the job *job_id* and store the block's changes to its metadata, in the caller's transaction.

    ``context.save_metadata()`` would commit by itself, and write nothing if the job has just been cancelled.
    """
    jobs = Job.objects.using(database).filter(pk=job_id)
    metadata = jobs.select_for_update(no_key=True).values_list("metadata", flat=True).first() or {}
    yield metadata
    jobs.update(metadata=metadata)


def note_dead_letter(metadata: dict[str, Any], description: str, dead_letter_id: int) -> None:
    """Add a refusal and the job that reports it to the *metadata*."""
    refused = "; ".join(filter(None, [metadata.get(REFUSED), description]))
    metadata[REFUSED] = Truncator(refused).chars(MAX_NOTED_CHARS, truncate="...")
    metadata[DEAD_LETTERS] = [*metadata.get(DEAD_LETTERS, ()), dead_letter_id]


def note_progress(metadata: dict[str, Any], asked: int, remaining: list[str], handed_over: list[str]) -> None:
    """
    Note an attempt that has *asked* for this many addresses, and leaves only some of them *remaining* to its job.

    Those become the first recipients, because a list of jobs shows only these beside the error.
    """
    earlier = progress_in(metadata) or Progress(asked, [])
    metadata[PROGRESS] = Progress(earlier.total, [*earlier.handed_over, *handed_over])._asdict()
    is_remaining = Envelope(remaining).includes
    metadata["recipients"] = sorted(metadata.get("recipients", ()), key=is_remaining, reverse=True)


def progress_in(metadata: Any) -> Progress | None:
    """Return what `note_progress` has stored in *metadata*, which may have any shape."""
    match metadata.get(PROGRESS) if isinstance(metadata, dict) else None:
        case {"total": int(total), "handed_over": list(handed_over)}:
            return Progress(total, handed_over)
    return None


def without_notes(metadata: dict[str, Any]) -> dict[str, Any]:
    """Return the *metadata* for another job of the same message."""
    return {key: value for key, value in metadata.items() if key not in (REFUSED, DEAD_LETTERS, PROGRESS)}
