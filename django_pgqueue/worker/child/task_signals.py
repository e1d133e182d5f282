"""
Announce the end of an attempt once it is committed: in the log, and to the receivers of ``task_finished``.

Receivers belong to the project and may be slow. So a thread of their own calls them, and neither a round nor a log line
waits for them. The calls that are still to be made stand in memory. While they are many, the child claims no more jobs.

A receiver that does not return at all must not stop the queue. Django's own may mail to ADMINS through a server that
never answers. After a while such a receiver is no longer waited for, and new endings are announced in the log only.
"""

import logging
from collections.abc import Callable, Sequence

from django_pgqueue.core.outcomes import Outcome
from django_pgqueue.execution import attempt
from django_pgqueue.execution.attempt import FinishedAttempt
from django_pgqueue.worker import call_thread
from django_pgqueue.worker.call_thread import Call, CallThread
from django_pgqueue.worker.logs import LogWriter

logger = logging.getLogger("django_pgqueue")

Completion = tuple[FinishedAttempt, Outcome]


class OutcomeReporter:
    """Call `start`, then `send_task_finished` from one thread, then `stop`, all of it inside of ``log.writing()``."""

    def __init__(self, backend: str) -> None:
        self._backend = backend
        self.log = LogWriter()
        self._receivers = CallThread("pgqueue-announcer", _log_error)
        self._has_warned = False

    @property
    def is_backlogged(self) -> bool:
        """Whether so much is still to be announced that the child should claim no more jobs."""
        return self.log.is_backlogged or (self._receivers.is_backlogged and not self._receivers.is_hung)

    def start(self) -> None:
        self._receivers.start()

    def report(self, completions: Sequence[Completion]) -> None:
        """Announce attempts, each with its outcome as it is committed."""
        if self._receivers.is_hung and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "A receiver of task_finished has not returned for %.0f s. One of them is Django's, which logs failed "
                "tasks, perhaps by mail. Until it returns others may not be called.",
                call_thread.HUNG_AFTER_SECONDS,
            )
        self.log.call((attempt.log, *completion) for completion in completions)
        self._receivers.add((attempt.send_task_finished, *completion) for completion in completions)

    def report_dead_letters(self, job_ids: Sequence[int]) -> None:
        """Announce jobs whose last attempt ended with its process, which the supervisor has logged. From any thread."""
        self._receivers.add((attempt.send_task_finished_for_dead_letter, job_id, self._backend) for job_id in job_ids)

    def stop(self, may_wait: Callable[[], bool]) -> None:
        """End after the last call, or once *may_wait*, which is asked once a second, returns false."""
        if not self._receivers.finish(may_wait):
            logger.warning("A receiver of task_finished takes too long; this process ends without it.")


def _log_error(error: BaseException, call: Call) -> None:
    subject = call[1]
    job_id = subject.job.id if isinstance(subject, FinishedAttempt) else subject
    logger.exception("Announcing the end of job %s failed.", job_id)
