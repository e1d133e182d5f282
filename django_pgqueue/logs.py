"""A logging filter that tells which job a log record comes from."""

import logging

from .execution.current import current


class JobFilter(logging.Filter):
    """
    Add the job that is running to each record. Attach it to a handler; it never rejects a record.

    It sets ``job_id``, ``task_path`` and ``attempt``, which are ``None`` outside a job, and ``job_label``, which is
    ``"[job 12 shop.tasks.send_receipt] "`` or an empty string. Attributes that the record already has are kept.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        attempt = current.get()
        claim = attempt.claim
        attributes = vars(record)
        attributes.setdefault("job_id", claim and claim.job_id)
        attributes.setdefault("task_path", claim and attempt.task_path)
        attributes.setdefault("attempt", claim and attempt.attempt)
        attributes.setdefault("job_label", f"[job {claim.job_id} {attempt.task_path}] " if claim else "")
        return True
