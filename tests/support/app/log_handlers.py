"""Handlers of the log as projects have them, on a bad day."""

import fcntl
import logging
import os
from pathlib import Path


class Refusing(logging.StreamHandler):
    """As one that sends chat messages while the network is away."""

    def emit(self, record):
        super().emit(record)
        raise ConnectionError("the chat is away")


class Waiting(logging.StreamHandler):
    """As one that sends mail by a server that is silent: it waits while the test has the lock of a file."""

    def emit(self, record):
        with Path(os.environ["LOG_LOCK"]).open() as file:
            fcntl.flock(file, fcntl.LOCK_SH)
        super().emit(record)
