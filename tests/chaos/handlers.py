"""A log handler that simulates posting to a chat service that is sometimes down."""

import logging
import os
import random
from pathlib import Path


class Chat(logging.Handler):
    """Raises for half of the records while the file named by CHAOS_FAILING_HANDLER exists."""

    def emit(self, record: logging.LogRecord) -> None:
        if Path(os.environ["CHAOS_FAILING_HANDLER"]).exists() and random.random() < 0.5:
            raise ConnectionError("The chat service is not responding.")
