"""
``runworker --health-file``: an empty file whose modification time tells a liveness probe whether to restart the worker.

The supervisor's main loop updates it, and that loop never waits for the database. The file therefore stays fresh during
an outage, which a restart wouldn't end.
"""

import logging
import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from django_pgqueue.core import clock
from django_pgqueue.worker.system import unix

logger = logging.getLogger("django_pgqueue")

TOUCH_SECONDS = 2.0


class HealthFile:
    """Call `prepare` at startup, `update` while supervising, and `remove` on exit."""

    def __init__(self, path: str | Path) -> None:
        self._path = Path(path).absolute()
        self._touch_at = 0.0  # monotonic
        self._problem = ""  # why the last update was skipped

    def prepare(self) -> None:
        """Remove the file that a killed worker has left. Raises ``OSError`` if the path can't be used."""
        with suppress(FileNotFoundError):
            found = self._path.lstat()
            if found.st_size or not stat.S_ISREG(found.st_mode):
                raise OSError("It exists and is not an empty file")
            self._path.unlink()
        # Try another name, because a probe must not find the file yet.
        tempfile.TemporaryFile(dir=self._path.parent).close()

    def update(self, *, is_ready: bool = True, is_login_rejected: bool) -> None:
        """Create or touch the file if that is due. Warn once if it can't or mustn't be touched."""
        if not is_ready or clock.now() < self._touch_at:
            return
        self._touch_at = clock.now() + TOUCH_SECONDS
        problem = ""
        if is_login_rejected:
            problem = "the database rejects this worker's credentials"
        else:
            try:
                self._touch()
            except OSError as error:
                problem = str(error)
        if problem and problem != self._problem:
            logger.warning("The health file is not being updated: %s.", problem)
        self._problem = problem

    def remove(self) -> None:
        with suppress(OSError):  # a file that remains goes stale
            self._path.unlink()

    def _touch(self) -> None:
        # In a shared directory such as /tmp, another user could put a link or a pipe in the file's place.
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | unix.os.O_NOFOLLOW | unix.os.O_NONBLOCK, 0o644)
        try:
            os.utime(descriptor)
        finally:
            os.close(descriptor)
