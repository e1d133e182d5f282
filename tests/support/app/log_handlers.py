"""Log handlers for workers, most of which misbehave."""

import fcntl
import logging
import os
from pathlib import Path

from django.utils.log import AdminEmailHandler


class Refusing(logging.StreamHandler):
    """Raise on every record, like a chat handler during a network outage."""

    def emit(self, record):
        super().emit(record)
        raise ConnectionError("the chat service is unavailable")


class Waiting(logging.StreamHandler):
    """Block while the test holds a file lock, like a mail handler whose server doesn't respond."""

    def emit(self, record):
        with Path(os.environ["LOG_LOCK"]).open() as file:
            fcntl.flock(file, fcntl.LOCK_SH)
        super().emit(record)


class PrintingEmail(AdminEmailHandler):
    def send_mail(self, subject, message, *args, **kwargs):
        os.write(1, f"email: {message[:2_000]!r}\n".encode())
