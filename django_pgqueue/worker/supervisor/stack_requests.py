"""Answer an operator's request for the current stack of a running task. See `ipc.stack_file`."""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import closing

from django_pgqueue.core import clock
from django_pgqueue.core.names import session_name
from django_pgqueue.db.base import text_for
from django_pgqueue.db.client.connection import Session
from django_pgqueue.db.monitoring.stacks import answer, parse_request
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.process import ChildProcess

logger = logging.getLogger("django_pgqueue")

COMMAND_SECONDS = 1.0  # if the child has not answered by then, assume that C code holds the GIL
DUMP_SECONDS = 0.5
POLL_SECONDS = 0.02

BUSY_NOTE = "C code has held the GIL for more than a second, so no other Python code in this process can run. "
BUSY_ONE_TASK = BUSY_NOTE + "The task's stack:\n"
BUSY_SEVERAL_TASKS = BUSY_NOTE + "The stacks of all its running tasks:\n"


class StackRequests:
    """Answers requests for the worker *name*, each on a short-lived thread. *children* returns the live children."""

    def __init__(self, config: WorkerConfig, name: str, children: Callable[[], list[ChildProcess]]) -> None:
        self._config = config
        self._name = name
        self._children = children
        self._lock = threading.Lock()  # only one thread at a time may use the children's stack files

    def handle(self, payload: str) -> None:
        """Answer the request in *payload* if a child of this worker is running the job. Does not block."""
        try:
            job_id, token = parse_request(payload)
        except ValueError:
            logger.debug("Malformed stack request: %r", payload)
            return
        if self._child_with(job_id) is not None:
            threading.Thread(target=self._answer, args=(job_id, token), name="pgqueue-stacks", daemon=True).start()

    def _answer(self, job_id: int, token: str) -> None:
        with self._lock, closing(Session(self._config.database, session_name("stacks"))) as session:
            try:
                child = self._child_with(job_id)
                text = "" if child is None else stack_in(child, job_id)
                with session.single() as connection:
                    answer(connection, self._name, token, text_for(connection)(text.replace("\0", "")))
            except Exception as error:  # top of the thread; the requester times out
                logger.warning("Could not answer a stack request: %s", error)

    def _child_with(self, job_id: int) -> ChildProcess | None:
        for child in self._children():
            if any(held.claim.job_id == job_id and held.started for held in child.held()):
                return child
        return None


def stack_in(child: ChildProcess, job_id: int) -> str:
    """Return the stack of the job's task in *child*, or "" if the task has finished."""
    file = child.stack_file
    file.clear()
    child.show_stack(job_id)
    _wait_until(lambda: file.answer(job_id) is not None, COMMAND_SECONDS)
    if (shown := file.answer(job_id)) is not None:
        return shown
    file.clear()
    child.dump_stacks()
    _wait_until(file.dumped, DUMP_SECONDS)
    time.sleep(POLL_SECONDS)  # let the dump finish
    stacks = file.dumped()
    if not stacks:
        return ""
    return (BUSY_ONE_TASK if len(stacks) == 1 else BUSY_SEVERAL_TASKS) + "\n".join(stacks)


def _wait_until(condition: Callable[[], object], seconds: float) -> None:
    """Wait until *condition* is true, for at most *seconds*."""
    deadline = clock.now() + seconds
    while not condition() and clock.now() < deadline:
        time.sleep(POLL_SECONDS)
