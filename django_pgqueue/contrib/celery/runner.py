"""
Run one attempt of a Celery job: pass its message to Celery's tracer, and translate what happened.

    In Celery                              The job
    success, Ignore, replace()             is done
    retry()                                takes over the new message and is retried
    failure, Reject, a time limit          becomes a dead letter
    Reject(requeue=True) with acks_late    is retried, up to MAX_DELIVERIES times
    revoked or expired                     is cancelled

Celery acknowledges a message just before its task starts, unless the task has ``acks_late``. Here that means making
the attempt the job's last, so that a crash, a lost lease or a shutdown leaves a dead letter.
"""

import logging
import os
import time
from datetime import UTC, datetime
from functools import partial
from typing import Any

import celery
from celery import exceptions, signals, states
from celery.app import trace
from celery.app.task import Context as RequestContext
from celery.worker.request import Request
from celery.worker.state import task_ready
from django import db
from kombu.utils import json as kombu_json

from django_pgqueue import Context, Fail, Retry, Snooze, call_with_soft_timeout

from . import jobs, publishing, revocation
from .adapter import MAX_DELIVERIES, CeleryTask, adapt
from .conf import Options, get_options
from .messages import ENVELOPE, Message, describe_result
from .parameters import copy_parameters
from .transactions import is_in_transaction

logger = logging.getLogger("django_pgqueue")

OPTIONS = "_celery_options"  # a key of the metadata of a job without a message: the options for apply_async(), as JSON
REDELIVERY_SECONDS = 1.0


def native_task(celery_task: celery.Task) -> CeleryTask:
    """Return the task that workers run for the jobs of *celery_task*."""
    options = get_options()

    def run(context: Context, /, *args: Any, **kwargs: Any) -> Any:
        return Attempt(context, celery_task, options).run(list(args), kwargs)

    run.__name__ = run.__qualname__ = celery_task.name
    copy_parameters(celery_task, run)
    timeout = celery_task.time_limit or celery_task.app.conf.task_time_limit or None
    return adapt(celery_task.name, celery_task, options, run, timeout)


class Attempt:
    def __init__(self, context: Context, task: celery.Task, options: Options) -> None:
        self.context = context
        self.task = task
        self.options = options
        self.job_id = int(context.task_result.id)
        self.is_redelivered = jobs.STARTED in context.metadata
        self.is_first = context.task_result.started_at == context.task_result.last_attempted_at  # or after a requeue

    def run(self, args: list[Any], kwargs: dict[str, Any]) -> Any:
        try:
            message = self._message(args, kwargs)
            if message is None:
                return None
            request = self._receive(message)
            if not self._may_start(message, request):
                return None
            self._acknowledge()
        except (db.OperationalError, db.InterfaceError) as error:
            raise Retry(REDELIVERY_SECONDS, "the database failed before the Celery task started") from error
        return self._execute(message, request)

    # ---- before the task

    def _message(self, args: list[Any], kwargs: dict[str, Any]) -> Message | None:
        if ENVELOPE not in self.context.metadata:
            return self._send_own_message(args, kwargs)
        message = Message.from_stored(args, kwargs, self.context.metadata[ENVELOPE])
        if message.task_name != self.task.name:
            raise ValueError(f"The stored Celery message is for another task: {message.task_name!r:.80}.")
        if self._is_copy():
            return self._renew(message)
        has_retried = jobs.OWNER in self.context.metadata and message.headers.get("retries")
        if self.is_first and (self.is_redelivered or has_retried):  # requeued
            self._store(message := message.with_headers(retries=0, expires=None))
        return message

    def _is_copy(self) -> bool:
        metadata = self.context.metadata
        if jobs.OWNER not in metadata and self.options.task_backend.options.get("MIDDLEWARE"):
            # If a middleware saved the original's metadata, the copy has that from before the owner was recorded.
            return self._own_row().filter(history__0__action="copy").exists()
        return jobs.is_copy(self.job_id, metadata)

    def _renew(self, original: Message) -> Message:
        """Give a copy its own message. The original's would change its result and continue its workflow again."""
        message = original.as_new_call(self.task.app)
        self._store(message)
        self._own_row().filter(jobs.with_ids([original.id])).update(job_key=message.id)
        self.is_redelivered = False
        return message

    def _send_own_message(self, args: list[Any], kwargs: dict[str, Any]) -> Message | None:
        """
        Have Celery create the message for a job that a schedule or an operator enqueued, and adopt it.

        Return ``None`` if a custom ``apply_async()`` sent nothing, or sent something else.
        """
        call = kombu_json.loads(kombu_json.dumps([args, kwargs]))
        options = kombu_json.loads(self.context.metadata.get(OPTIONS, "{}"))
        celery_id = options.setdefault("task_id", new_id := celery.uuid())
        with (
            self.task.app.connection_for_write("pgqueue://") as connection,
            publishing.intercept(lambda message: message.id == celery_id) as sent,
        ):
            self.task.apply_async(*call, connection=connection, **options)
        if not sent:
            return None
        self._store(sent[0], timeout=sent[0].time_limit)
        if celery_id == new_id:  # no other job can have this key; a schedule that must not overlap has set its own
            self._own_row().filter(job_key=None).update(job_key=celery_id)
        if delay := _seconds_until(sent[0].eta):
            raise Snooze(delay)
        return sent[0]

    def _receive(self, message: Message) -> Request:
        try:
            request = jobs.make_request(message, is_redelivered=self.is_redelivered)
        except Exception as error:  # such as a pickle that accept_content doesn't allow
            self.task.backend.mark_as_failure(message.id, error, request=RequestContext(message.headers))
            raise
        signals.task_received.send(sender=None, request=request)
        return request

    def _may_start(self, message: Message, request: Request) -> bool:
        if request.expires and not _seconds_until(request.expires):
            request._announce_revoked("expired", False, None, True)
            # The queue cancels the job when it is claimed again. A requeue then runs it without a deadline.
            self._store(message.with_headers(expires=None), expires_at=request.expires)
            raise Snooze(0)
        if revocation.take_revocation(request, self.job_id, self.options):
            request._announce_revoked("revoked", False, None, False)
            self._own_row().cancel()
            return False
        return True

    def _acknowledge(self) -> None:
        started = {jobs.STARTED: self.context.attempt, jobs.OWNER: self.job_id}
        changes: dict[str, Any] = {"metadata": self.context.metadata | started}
        if not self.task.acks_late:
            changes |= {"max_attempts": self.context.attempt, "max_refunds": 0}
        self.context.update_job(**changes)

    # ---- the task

    def _execute(self, message: Message, request: Request) -> Any:
        tracer = trace.build_tracer(self.task.name, self.task, hostname=request.hostname, app=self.task.app)
        call = partial(tracer, request.id, request.args, request.kwargs, self._request_fields(request))
        soft_limit = request.time_limits[1] or self.task.soft_time_limit or self.task.app.conf.task_soft_time_limit
        if soft_limit:
            call = partial(call_with_soft_timeout, call, soft_limit, exceptions.SoftTimeLimitExceeded)
        request.on_accepted(os.getpid(), time.monotonic())
        with publishing.intercept(partial(self._continues, message)) as successors:
            try:
                returned, info, seconds, text = call()
            except (Exception, SystemExit) as error:  # the tracer lets these through, so nothing is recorded yet
                jobs.report_failure(request, error)
                raise
        retry = successors.pop() if successors and info and info.state == states.RETRY else None
        try:
            for successor in successors:
                publishing.enqueue(successor, self.options)
            if retry:
                self._store_retry(message, retry)
        except Exception as error:
            jobs.report_failure(request, error)
            raise
        if info and info.state == states.REJECTED:
            task_ready(request)
        else:
            request.on_success((bool(info), returned if info else text, seconds))  # for custom Request classes
        if retry:
            raise Retry(_seconds_until(retry.eta), str(info.retval)) from info.retval.exc
        if info:
            return self._finish_unsuccessful(request, info.state, info.retval)
        if request.ignore_result or text is None:
            return None
        return describe_result(returned)

    def _request_fields(self, request: Request) -> dict[str, Any]:
        fields = {**request.request_dict, "is_eager": False, **(request.message.payload[2] or {})}
        if fields.get("chord") and self.is_first and jobs.state_of(request) in states.PROPAGATE_STATES:
            logger.warning(
                "Job %s is part of a Celery chord that has counted it as failed, so the chord won't wait for it.",
                self.job_id,
            )
            fields["chord"] = None  # counted twice, it would complete the chord before another member has finished
        return fields

    def _continues(self, current: Message, message: Message) -> bool:
        """
        Whether *message* is a retry or a replacement of *current*, which must be held back until the task has ended.

        ``retry()`` and ``replace()`` publish and then raise, which would roll back an enclosing ``atomic()`` block.
        """
        if message.id == current.id:
            return True
        return is_in_transaction(self.options.task_backend.database) and message.leads_to(current.id)

    # ---- after the task

    def _store_retry(self, current: Message, retry: Message) -> None:
        changes: dict[str, Any] = {"max_attempts": self.context.attempt + MAX_DELIVERIES, "max_refunds": None}
        # Keep the queue and priority that an operator may have chosen, unless the retry asks for others.
        if retry.queue != current.queue:
            changes["queue_name"] = self.options.queue_name(retry.queue)
        if retry.priority != current.priority:
            changes["priority"] = self.options.priority(retry.priority)
        self._store(retry, timeout=retry.time_limit, **changes)

    def _finish_unsuccessful(self, request: Request, state: str, error: BaseException) -> None:
        if state == states.IGNORED:
            return
        if state == states.RETRY:
            if getattr(error, "sig", None) is not None:
                return  # the retry was sent to another broker, or with an id of its own
            failure = Fail("The task raised Celery's Retry without calling retry(), so no retry was sent.")
            jobs.report_failure(request, failure)
            raise failure from error
        wants_redelivery = self.task.acks_late and isinstance(error, exceptions.Reject) and error.requeue
        if wants_redelivery and self._own_row().filter(max_attempts__gt=self.context.attempt).exists():
            raise Retry(REDELIVERY_SECONDS, f"the Celery task was rejected: {error}") from error
        if state == states.REJECTED:
            jobs.report_failure(request, error)
        raise error

    def _store(self, message: Message, **changes: Any) -> None:
        """Make *message* the job's call."""
        args, kwargs, self.context.metadata[ENVELOPE] = message.to_stored(self.task.app)
        self.context.metadata[jobs.OWNER] = self.job_id
        self.context.metadata.pop(jobs.STARTED, None)
        self.context.update_job(args=args, kwargs=kwargs, metadata=self.context.metadata, **changes)

    def _own_row(self) -> Any:
        return jobs.celery_jobs(self.options, "running").filter(pk=self.job_id)


def _seconds_until(moment: datetime | None) -> float:
    return 0.0 if moment is None else max((moment - datetime.now(UTC)).total_seconds(), 0.0)
