"""A base class for threads that a worker depends on, such as the one that renews leases."""

import logging
import threading
import time
from contextlib import suppress

logger = logging.getLogger("django_pgqueue")

RESTART_DELAY_SECONDS = 1.0


class RestartingThread(threading.Thread):
    """
    Runs `work` until it returns. Any exception is logged, and `work` is called again.

    It is a daemon thread, so it never keeps the process from exiting.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name=name, daemon=True)

    def work(self) -> None:
        raise NotImplementedError

    def run(self) -> None:
        while True:
            try:
                return self.work()
            except BaseException:
                with suppress(BaseException):
                    logger.exception("Thread %s failed; restarting it.", self.name)
            time.sleep(RESTART_DELAY_SECONDS)
