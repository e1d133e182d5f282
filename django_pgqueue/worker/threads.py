"""Threads that a worker cannot do without, such as the one that renews leases. They must not end unnoticed."""

import logging
import threading
import time
from contextlib import suppress

logger = logging.getLogger("django_pgqueue")

RESTART_DELAY_SECONDS = 1.0


class RestartingThread(threading.Thread):
    """
    Calls its `work` until that returns. If it raises anything, this is logged, and `work` is called again.

    The thread is a daemon, so a process that has to end does not wait for it.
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
                    logger.exception("The thread %s has failed, and begins again.", self.name)
            time.sleep(RESTART_DELAY_SECONDS)
