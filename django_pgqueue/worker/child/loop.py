"""
A child's control loop: claim jobs, pass them to slots and finalize their outcomes.

Each iteration writes the outcomes collected so far and claims the next jobs in one transaction. Batches form without a
flush interval: an idle child writes an outcome immediately, and in a busy child the jobs that finish during one
transaction are written by the next.

Only the loop's thread makes decisions. Other threads add to a queue or set a flag, and wake it.
"""

import logging
from collections.abc import Callable, Sequence
from typing import TextIO

import psycopg

from django_pgqueue.compat import task_backends
from django_pgqueue.core import clock
from django_pgqueue.core.conf import Options
from django_pgqueue.core.outcomes import ClaimedJob, Released
from django_pgqueue.core.queues import worker_name_from_owner
from django_pgqueue.db.connection import Session
from django_pgqueue.exceptions import ClaimLost, Interrupted, TaskCancelled
from django_pgqueue.execution import session_pool
from django_pgqueue.worker.claiming.claimer import Claimer
from django_pgqueue.worker.claiming.owner_names import OwnerNames
from django_pgqueue.worker.claiming.prefetch import Prefetch
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.claim_table import ClaimTable
from django_pgqueue.worker.ipc.protocol import (
    EXIT_RETIRED,
    MORE,
    RETIRING,
    SCAN,
    SUSPECT,
    WAKE,
    ClaimsLost,
    Command,
    RefreshPauses,
    Retire,
    SendTaskFinished,
    ShowStack,
    Stop,
)
from django_pgqueue.worker.ipc.stack_file import StackFile
from django_pgqueue.worker.ipc.stats_pipe import StatsSender
from django_pgqueue.worker.ipc.wakeup import Wakeup
from django_pgqueue.worker.slots.deadlock import DeadlockDetector
from django_pgqueue.worker.slots.interrupter import Interrupter
from django_pgqueue.worker.slots.job import InFlightJob, format_job_stack
from django_pgqueue.worker.slots.main_thread import SignalState
from django_pgqueue.worker.slots.slots import Slots
from django_pgqueue.worker.threads import Watchdog

from .completion import CompletionHandler, OutcomeBuffer, ProgressBatcher
from .direct_listener import DirectListener
from .in_flight import InFlightJobs
from .limit_updater import LimitUpdater
from .recycling import RecyclingPolicy
from .supervisor_link import CommandReader, StatusReporter, WakePipe
from .task_signals import OutcomeReporter
from .transaction import LoopTransaction, TransactionResult

logger = logging.getLogger("django_pgqueue")

# While the slots have enough work, an outcome waits this long for others. A small batch costs as much as a large one.
BATCH_WAIT_SECONDS = 0.02
RECHECK_SECONDS = 0.1  # while something prevents claiming
MAX_SLEEP_SECONDS = 10.0  # the supervisor must see that the loop is running
INTERRUPT_GRACE_SECONDS = 2.0  # after the grace period, for interrupted tasks to exit and be finalized


class ControlLoop:
    """
    Runs a child's jobs. *owner* is the prefix of the names under which it claims them.

    The supervisor sends *commands*, and wakes the loop through the descriptor *wake_pipe*. The loop sends its status
    through *status_pipe* and its counters through *stats_pipe*. *on_connect* is called for each new database
    connection. With *signal_state*, the loop must run on another thread, and the main thread must call `run_slot`.
    """

    def __init__(
        self,
        config: WorkerConfig,
        owner: str,
        application_name: str,
        claim_table: ClaimTable,
        commands: TextIO,
        status_pipe: int | None = None,
        wake_pipe: int | None = None,
        stats_pipe: int | None = None,
        stack_file: StackFile | None = None,
        on_connect: Callable[[], object] = lambda: None,
        signal_state: SignalState | None = None,
        slots_class: type[Slots] = Slots,
    ) -> None:
        options = Options.parse(config.backend, task_backends[config.backend].options)
        self._config = config
        self._claim_table = claim_table
        self._on_connect = on_connect
        self._session = Session(config.database, application_name, on_connect=self._connected)
        self._watchdog = Watchdog([self._session], on_tick=self._on_watchdog_tick)
        self._limits = LimitUpdater(config, worker_name_from_owner(owner), self._on_limits_updated)
        self._slots = slots_class(
            config.concurrency,
            claim_table,
            options.backoff,
            config.database,
            on_finish=self._on_job_finished,
            on_deadline=lambda at: self._interrupter.wake(at),
            is_outdated=self._limits.is_outdated,
            max_connections=config.max_connections,
            reuses_connections=options.reuse_connections,
            on_progress=lambda: self._wakeup.wake(),
            captured_log_lines=options.capture_log_lines,
            signal_state=signal_state,
        )
        self._interrupter = Interrupter(self._slots.running)
        self._deadlock = DeadlockDetector(config.grace)
        self._jobs = InFlightJobs(self._slots, claim_table)
        self._names = OwnerNames(owner, config.lease)
        self._outcome_buffer = OutcomeBuffer(self._session)
        self._progress = ProgressBatcher(self._session, self._slots, self._outcome_buffer)
        self._claimer = Claimer(config)
        self._transaction = LoopTransaction(self._session, self._outcome_buffer, self._claimer, self._names)
        self._prefetch = Prefetch(config.concurrency)
        self._recycling = RecyclingPolicy(config)
        self._reporter = OutcomeReporter(config.backend)
        self._stats_sender = StatsSender(stats_pipe)
        self._completion = CompletionHandler(
            self._jobs, self._outcome_buffer, self._claimer, self._reporter, self._stats_sender, is_burst=config.burst
        )

        self._wakeup = Wakeup()
        self._wake_pipe = WakePipe(wake_pipe)
        self._listener = DirectListener(config, self._session, claim_table)
        self._status = StatusReporter(status_pipe, claim_table)
        self._stack_file = stack_file
        self._commands = CommandReader(config, commands, self.obey)

        # Monotonic times.
        self._retry_at = 0.0  # when to use the database again after a failure
        self._stop_by: float | None = None  # the end of the grace period, once a stop is requested

        self._must_refresh_pauses = True
        self._drain_requested_at = 0.0  # as the supervisor published it; zero unless the worker is drained
        self._are_limits_updated = False
        self._is_asleep = False  # a finishing job must wake the loop
        self._is_batching = False  # the loop is sleeping to collect more outcomes
        self._has_interrupted = False  # the tasks that outlasted the grace period

    def run(self) -> int:
        """Run until stopped or, in burst mode, until no job is due. Return the exit code."""
        with self._reporter.log.writing(self._may_wait):
            return self._work()

    def run_slot(self) -> None:
        """Run the child's only slot on the calling thread, which is the main thread, until it takes no more jobs."""
        self._slots.run_in_main_thread()

    def _work(self) -> int:
        self._on_watchdog_tick()
        for component in (self._watchdog, self._slots, self._interrupter, self._reporter, self._commands):
            component.start()
        while True:
            pause = self.run_once()
            if self.is_finished():
                break
            self.sleep(pause)
        self._stats_sender.send()
        self._interrupter.stop()
        if not self._jobs:  # otherwise a task has outlasted the grace period
            self._slots.stop()
        self._reporter.stop(self._may_wait)
        self._session.close()
        self._watchdog.stop()
        needs_replacement = self._recycling.is_retiring or self._deadlock.is_deadlocked
        return EXIT_RETIRED if needs_replacement and not self._is_stopping else 0

    def _may_wait(self) -> bool:
        """Whether shutdown may keep waiting for signal receivers and log handlers. Also shows the loop is not hung."""
        self._claim_table.set_vitals(loop_alive_at=clock.now())
        return self._stop_by is None or clock.now() < self._stop_by

    def _connected(self, is_first: bool) -> None:
        """After a failover, even the first connection can reach a different server than the child's startup did."""
        if not is_first:
            session_pool.record_reconnect()
        self._on_connect()

    # ---- called by other threads

    def stop(self, grace: float) -> None:
        """Stop claiming, release unstarted jobs, and exit within *grace* seconds."""
        deadline = clock.now() + grace
        self._stop_by = deadline if self._stop_by is None else min(self._stop_by, deadline)
        self._wakeup.wake()

    def obey(self, command: Command) -> None:
        """Carry out a command of the supervisor."""
        match command:
            case Stop(grace):
                self.stop(grace)
                logger.debug("Received a request to stop within %g s.", grace)
            case Retire():
                self._recycling.retire()
            case RefreshPauses():
                self._must_refresh_pauses = True
                self._wakeup.wake()
            case SendTaskFinished(job_ids):
                self._reporter.report_dead_letters(job_ids)
            case ShowStack(job_id) if self._stack_file is not None:
                self._stack_file.show(job_id, format_job_stack(job_id, self._slots.running()))
            case ClaimsLost(claims, are_cancelled):
                self._jobs.add_lost(claims, TaskCancelled if are_cancelled else ClaimLost)
                self._wakeup.wake()

    def _on_limits_updated(self) -> None:
        self._are_limits_updated = True
        self._wakeup.wake()

    def _on_job_finished(self) -> None:
        """Wake the loop if needed. While it is awake, it checks for finished jobs before it sleeps."""
        if self._is_asleep or (self._is_batching and not self._slots.has_waiting):
            self._wakeup.wake()

    def _on_watchdog_tick(self) -> None:
        """Do the work that must continue, about once a second, even while the loop is blocked."""
        now = clock.now()
        self._claim_table.set_vitals(interpreter_alive_at=now)
        session_pool.close_unused()
        session_pool.limit().poll()
        if self._session.is_waiting:
            self._claim_table.set_vitals(loop_alive_at=now)  # waiting for the database is not a hang; it has a timeout
        if self._deadlock.check(self._jobs.unfinished()):
            self._wakeup.wake()

    # ---- one iteration

    def run_once(self) -> float:
        """Run one iteration. Return the seconds to sleep afterward."""
        self._follow_drain()
        pause = self._step()
        if self._claimer.admission_checker.are_in_use and not self._is_stopping:
            self._limits.scan_soon()
        self._claim_table.set_vitals(loop_alive_at=clock.now())
        if self._drain_requested_at:
            self._claim_table.set_vitals(drain_confirmed_for=self._drain_requested_at)
        takes_jobs = not (self._is_stopping or self._recycling.is_retiring or self._drain_requested_at)
        self._status.set_idle_since(self._claimer.idle_since if takes_jobs else 0.0)
        self._status.send_due()
        self._stats_sender.send_due()
        # In burst mode the replacement must not start before this child exits. It could find no jobs and end the burst
        # while this child's last jobs are about to enqueue more.
        if not self._is_stopping and self._recycling.check_limits(self._unfinished_count) and not self._config.burst:
            self._status.send(RETIRING)
        return pause

    def sleep(self, seconds: float) -> None:
        """Sleep until woken, for at most *seconds*, and pass any hints about new jobs to the claimer."""
        self._is_asleep = not self._is_batching
        if self._listener.is_notified or (self._slots.finished and not self._is_batching):
            seconds = 0.0
        listening = self._listener.descriptors
        readable = self._wakeup.wait(seconds, [*self._wake_pipe.descriptors, *listening])
        self._is_asleep = self._is_batching = False
        messages = self._wake_pipe.read() if readable and readable != listening else b""
        if self._listener.receive() or WAKE in messages:
            self._claimer.wake()
        if MORE in messages or SCAN in messages:
            self._claimer.request_scan()

    def _follow_drain(self) -> None:
        requested_at = self._claim_table.vitals().drain_requested_at
        if self._drain_requested_at and not requested_at:
            self._claimer.failed()  # what it knew about the queues is out of date
        self._drain_requested_at = requested_at

    def _step(self) -> float:
        """Collect finished jobs, release those that will not start, and run a transaction if one is needed."""
        if finished := self._jobs.collect_finished():
            self._record_finished(finished)
            self._completion.collect(finished)
        if self._deadlock.begin(self._slots.is_suspect):
            self._release_unstarted()
            self._status.send(SUSPECT)
            if self._slots.uses_main_thread:  # its slot has stopped
                self._recycling.retire()
        if self._jobs.mark_lost():
            self._interrupter.wake()
        now = clock.now()
        if self._is_stopping or self._drain_requested_at:
            self._release_unstarted()
        elif now > self._jobs.stale_at and self._release_unstarted():
            self._prefetch.stalled()
        if now < self._retry_at:
            return self._seconds_to_sleep()
        if now >= self._progress.next_at and not self._store_progress():
            return self._seconds_to_sleep()
        if self._must_refresh_pauses or now >= self._claimer.circuit_breaker.poll_at:
            if not self._refresh_pauses():
                return self._seconds_to_sleep()
            now = clock.now()  # connecting may have taken a while
        has_checks = self._schedule_admission_checks()
        wanted = self._wanted(now)
        if self._outcome_buffer.ready and self._claimer.will_scan:
            wanted = 0  # write the outcomes first, which needs only one statement; the scan can wait
        if not wanted and self._may_batch():
            self._is_batching = True
            return max(self._outcome_buffer.ready_since + BATCH_WAIT_SECONDS - now, 0.0)
        if not wanted and now < self._outcome_buffer.next_at and not self._names.has_old and not has_checks:
            self._claim_table.set_vitals(database_ok_at=now)  # no statement was needed, so none has failed
            return self._seconds_to_sleep()
        return self._finalize_and_claim(wanted)

    def _schedule_admission_checks(self) -> bool:
        """Return whether admission checks are due. They need no free slot, because they may admit an urgent job."""
        if self._is_stopping:
            return False
        if self._are_limits_updated:
            self._are_limits_updated = False
            self._claimer.request_scan()
        if is_due := self._claimer.admission_checker.is_due():
            self._claimer.wake()
        return is_due

    def _store_progress(self) -> bool:
        """Return whether the statement succeeded."""
        try:
            self._progress.store()
        except psycopg.Error as error:
            self._retry_at = clock.now() + self._transaction.recover_from(error)
            return False
        return True

    def _refresh_pauses(self) -> bool:
        """Read which queues are paused, and start no more of their jobs. Return whether the query succeeded."""
        self._must_refresh_pauses = False  # cleared first, because another request may arrive meanwhile
        self._claimer.circuit_breaker.report(self._session)
        try:
            pauses = self._transaction.read_pauses(self._config.backend)
        except psycopg.Error as error:
            self._must_refresh_pauses = True
            self._retry_at = clock.now() + self._transaction.recover_from(error)
            return False
        if self._claimer.set_pauses(pauses):
            self._release_unstarted()  # jobs from other queues will be claimed again
        return True

    def _record_finished(self, finished: Sequence[InFlightJob]) -> None:
        self._claimer.circuit_breaker.collect(finished)
        self._recycling.record_finished(len(finished))
        self._prefetch.finished(len(finished), sum(job.attempted.seconds for job in finished if job.attempted))

    def _release_unstarted(self) -> bool:
        """Release the jobs that no slot has started. Return whether there were any."""
        jobs = self._jobs.withdraw_unstarted()
        self._release([job.row for job in jobs])
        return bool(jobs)

    def _release(self, jobs: Sequence[ClaimedJob]) -> None:
        self._outcome_buffer.add(Released(job.claim) for job in jobs)
        if any(job.lane is not None for job in jobs):
            self._claimer.admission_checker.wake()

    def _finalize_and_claim(self, wanted: int) -> float:
        """Write the buffered outcomes and claim up to *wanted* jobs. Return the seconds to sleep afterward."""
        try:
            self._listener.listen_if_leader()
            if self._outcome_buffer.is_busy_due:
                self._claimer.admission_checker.wake()
                self._completion.handle_result(self._outcome_buffer.retry_busy())
            result = self._transaction.run(wanted, self._jobs.claims)
        except psycopg.Error as error:
            self._retry_at = clock.now() + self._transaction.recover_from(error)
            return 0.0
        self._claim_table.set_vitals(database_ok_at=clock.now())
        self._completion.handle_result(result.finalize_result)
        if result.claimed:
            self._prefetch.claimed(len(result.claimed), sum(len(job.args) + len(job.kwargs) for job in result.claimed))
            self._start(result)
        if wanted:
            # Only after publishing the claims. Until then this child appears idle and would be the one woken.
            self._status.claimed(is_full=len(result.claimed) == wanted)
        return self._seconds_to_sleep()

    def _start(self, result: TransactionResult) -> None:
        if self._is_stopping or clock.now() > result.lease_expires_at:
            # A stop was requested meanwhile, or the transaction took so long that the leases may have expired.
            self._release(result.claimed)
        else:
            self._jobs.start(result.claimed, result.earlier, result.lease_expires_at)

    # ---- how many jobs to claim, and when

    def _wanted(self, now: float) -> int:
        claims_until = self._claim_table.vitals().claims_until or float("inf")
        if self._reporter.is_backlogged or now >= claims_until or not self._deadlock.may_claim(now):
            self._claimer.postpone(now + RECHECK_SECONDS)
            return 0
        return 0 if now < self._claimer.next_at or self._is_stopping else self._claimable_count()

    def _claimable_count(self) -> int:
        """Return how many jobs could be claimed. Finished jobs don't count, since they are written first."""
        if self._drain_requested_at:
            return 0
        unfinished = self._unfinished_count
        free_entries = self._claim_table.capacity - len(self._jobs)
        return int(max(min(self._prefetch.wanted(unfinished), self._recycling.remaining(unfinished), free_entries), 0))

    @property
    def _unfinished_count(self) -> int:
        """How many jobs are running or waiting for a slot."""
        return len(self._jobs) - len(self._outcome_buffer)

    def _may_batch(self) -> bool:
        """Whether the ready outcomes can wait for more, because the slots have enough work and nothing is urgent."""
        return (
            self._unfinished_count > self._config.concurrency
            and self._outcome_buffer.ready > 0
            and clock.now() - self._outcome_buffer.ready_since < BATCH_WAIT_SECONDS
            and not self._is_stopping
            and not self._names.has_old
            and not self._claimer.admission_checker.is_due()
        )

    def _seconds_to_sleep(self) -> float:
        now = clock.now()
        wake_times = [
            now + MAX_SLEEP_SECONDS,
            max(min(self._outcome_buffer.next_at, self._progress.next_at), self._retry_at),
            max(self._claimer.circuit_breaker.poll_at, self._retry_at),
            self._status.next_at,
            self._jobs.stale_at,
        ]
        if self._slots.finished:
            wake_times.append(self._retry_at)
        if self._stop_by is not None:
            wake_times.append(self._stop_by)
        else:
            claim_at = self._claimer.next_at if self._claimable_count() else float("inf")
            wake_times.append(max(min(claim_at, self._claimer.admission_checker.next_at), self._retry_at))
        if self._names.has_old:
            wake_times.append(now + 1.0)
        return max(min(wake_times) - now, 0.0)

    # ---- shutdown

    @property
    def _is_stopping(self) -> bool:
        return self._stop_by is not None

    def is_finished(self) -> bool:
        """Whether the child should exit: nothing is left to do, or the grace period is over."""
        if self._is_stopping:
            # A task that ignores its deadline only stops when the process exits, so don't wait for it.
            overdue_at = clock.now() - self._config.grace
            are_overdue = all(job.deadline < overdue_at for job in self._jobs)
            return (not self._outcome_buffer and are_overdue) or self._has_outlasted_grace()
        is_updating = self._limits.is_busy or self._are_limits_updated
        # In a burst, the supervisor's maintenance may still make jobs due.
        is_drained = self._claimer.is_drained and self._claimer.idle_since >= self._claim_table.vitals().maintained_at
        has_no_work = self._drain_requested_at > 0 or (is_drained and not is_updating)
        is_done = self._recycling.is_retiring or (self._config.burst and has_no_work)
        return not self._outcome_buffer and (self._deadlock.is_deadlocked or (is_done and not self._jobs))

    def _has_outlasted_grace(self) -> bool:
        """Whether time is up. When the grace period ends, interrupt running tasks and allow them a little longer."""
        assert self._stop_by is not None
        if clock.now() < self._stop_by:
            return False
        if self._has_interrupted:
            return True
        logger.info("The grace period expired with %d job(s) unfinished.", len(self._jobs))
        self._has_interrupted = True
        self._interrupter.interrupt_all(Interrupted)
        self._stop_by = clock.now() + INTERRUPT_GRACE_SECONDS
        return False
