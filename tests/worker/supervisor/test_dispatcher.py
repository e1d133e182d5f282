"""
Falling asleep, being rung, and leaving: the doorbell's turns, one by one, in this process and on real connections.

Two people act: workers, whose children here are two moments that the test sets, and those who enqueue. Whatever could
happen between two turns happens there because the test says so.
"""

import os
import random
import threading
import time
from contextlib import contextmanager
from datetime import timedelta
from signal import SIGKILL, SIGTERM

import psycopg
import pytest
from django.db import DatabaseError, connections, transaction
from django.utils import timezone

from django_pgqueue.core.queues import Queues
from django_pgqueue.db import actions
from django_pgqueue.db.base import CHANNEL
from django_pgqueue.db.connection import Session
from django_pgqueue.db.enqueue import insert_job
from django_pgqueue.db.notifications import ANY_KEY, HANDOVER_CHANNEL
from django_pgqueue.models import Job
from django_pgqueue.worker.ipc.claim_table import Vitals
from django_pgqueue.worker.supervisor import dispatcher as dispatcher_module
from django_pgqueue.worker.supervisor import idle_locks
from django_pgqueue.worker.supervisor.dispatcher import Dispatcher, PendingNotifications
from tests.support.app import tasks
from tests.support.app.worker_tasks import leave_mark, mark_and_wait_for
from tests.support.helpers import (
    PATIENCE_SECONDS,
    InThread,
    backend,
    claim_jobs,
    enqueue,
    enqueue_jobs,
    fall_asleep,
    here,
    new_job,
    second_connection,
    sql,
    wait_for_lock_wait,
    wait_until,
    worker_config,
)
from tests.support.proxy import Proxy
from tests.support.workers import barrier, sleeping_supervisors, wait_for_mark, wait_for_status
from tests.worker.slots.test_interruption import libpq as libpq

pytestmark = pytest.mark.django_db(transaction=True)

NEVER, NOW = 0.0, time.monotonic


class Worker:
    """A doorbell on connections of its own. Its one child rests, or has all its slots taken, as the test says."""

    def __init__(self, *names, excluded=(), **changes):
        queues = Queues(tuple(names), tuple(excluded))
        self.said = []  # to the child
        self.takes_jobs = True
        self._vitals = Vitals()
        self._session = Session("default", "test listener")
        self.dispatcher = Dispatcher(
            worker_config(queues=queues, **changes),
            children=lambda: [self],
            wake=lambda: self.said.append("claim"),
            scan=lambda: self.said.append("scan"),
            waiter=Session("default", "test bell"),
        )
        self.connect()

    def connect(self):
        self.connection = self._session.connection
        self._received = []
        self.connection.add_notify_handler(self._received.append)
        self.connection.execute(f"LISTEN {CHANNEL}; LISTEN {HANDOVER_CHANNEL}")
        self.dispatcher.open(self.connection)

    def close(self):
        self.dispatcher.close()
        self._session.close()

    # ---- the child

    def vitals(self):
        return self._vitals

    def set_vitals(self, **times):
        self._vitals = self._vitals._replace(**times)

    def listens(self):
        """The child is alone, and listens by itself."""
        self._vitals = self._vitals._replace(listening_since=NOW())

    def rests(self):
        """The child has looked, and has a free slot and nothing for it."""
        self._vitals = self._vitals._replace(idle_since=NOW(), database_ok_at=NOW())
        return self

    def finds(self, *, all_it_wanted=False):
        """The child has found a job, and perhaps as many as it has slots."""
        now = NOW()
        self._vitals = self._vitals._replace(database_ok_at=now, idle_since=NEVER if all_it_wanted else now)
        return self

    def scanned(self, started_at, *, has_found):
        """The child has looked, at the moment *began*, for one job."""
        self._vitals = self._vitals._replace(database_ok_at=NOW(), idle_since=NEVER if has_found else started_at)

    # ---- the doorbell

    def run_once(self):
        """What the child was told since the last turn: after whatever was heard, and the turn."""
        self.connection.execute("SELECT 1")
        received, self._received[:] = list(self._received), []
        if any(notification.channel == HANDOVER_CHANNEL for notification in received):
            self.dispatcher.handed_over()
        self.notification_count = sum(notification.channel == CHANNEL for notification in received)
        if self.notification_count:
            self.dispatcher.job_enqueued()
        self.dispatcher.run_once()
        said, self.said = self.said, []
        return said

    def run_until(self, said):
        """Turn until the child is told *said*."""
        wait_until(lambda: said in self.run_once(), f"the child to be told to {said}")

    def run_until_asleep(self):
        """Turn, with a child that looks and rests, until all locks are there."""
        wait_until(lambda: self.rests().run_once() is not None and self.sleeps(), "it to sleep")

    def sleeps(self):
        """Whether this worker holds all locks that it needs."""
        return self.dispatcher.locks.are_complete

    def fall_asleep(self):
        assert self.rests().run_once() == ["scan"]
        assert self.sleeps()
        self.rests().run_once()
        return self


@pytest.fixture
def worker(monkeypatch):
    monkeypatch.setattr(dispatcher_module, "NO_RESPONSE_SECONDS", 1000.0)  # however slow the machine is
    wait_until(lambda: advisory_locks() == 0, "the server to notice that workers of earlier tests are gone")
    made = []

    def make(*names, **changes):
        made.append(Worker(*names, **changes))
        return made[-1]

    yield make
    for each in made:
        each.close()


def advisory_locks():
    """How many advisory locks are held in this database."""
    return here(
        "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND granted"
        " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
    )[0][0]


@contextmanager
def in_flight(**changes):
    """An enqueue, by someone else, whose transaction ends with the block."""
    with second_connection() as connection:
        sql(connection, "BEGIN")
        insert_job(connection, new_job(**changes))
        yield connection
        sql(connection, "COMMIT")


class TestAcquiringLocks:
    def test_a_worker_that_rests_looks_once_more_when_enqueues_can_see_that_it_sleeps(self, worker):
        sleeper = worker()

        assert sleeper.run_once() == []
        assert sleeper.rests().run_once() == ["scan"]
        assert sleeper.rests().run_once() == []

        enqueue()
        assert sleeper.run_once() == ["claim"]

    def test_while_nobody_sleeps_an_enqueue_notifies_nobody(self, worker):
        awake = worker().finds(all_it_wanted=True)
        awake.run_once()

        enqueue()

        assert awake.run_once() == []
        assert advisory_locks() == 0

    def test_an_enqueue_in_flight_is_waited_for_and_found_by_the_look_that_follows(self, worker, monkeypatch):
        monkeypatch.setattr(idle_locks, "WAIT_SECONDS", PATIENCE_SECONDS)
        sleeper = worker().rests()
        with in_flight():
            assert "scan" in sleeper.run_once()  # for others that were in flight before, now and then
            assert not sleeper.sleeps()
            wait_for_lock_wait(connections["default"], sleeper.dispatcher.locks._waiting.info.backend_pid)

            enqueue()  # a queued waiter is as good as one who sleeps
            assert "claim" in sleeper.run_once()

        wait_until(lambda: "scan" in sleeper.run_once() and sleeper.sleeps(), "the lock")
        sleeper.run_once()
        sleeper.rests()
        sleeper.run_once()
        enqueue()
        assert sleeper.run_once() == ["claim"]

    def test_a_wait_that_takes_long_ends_begins_again_and_looks_meanwhile(self, worker, monkeypatch):
        monkeypatch.setattr(idle_locks, "WAIT_SECONDS", 0.05)
        sleeper = worker().rests()
        with in_flight():
            waits = set()

            def has_waited_often():
                sleeper.run_once()
                waits.add(sleeper.dispatcher.locks.waiting_since)
                return len(waits) > 4

            wait_until(has_waited_often)
            assert not sleeper.sleeps()

        sleeper.run_until_asleep()

    def test_a_savepoint_that_is_rolled_back_does_not_let_the_others_job_be_missed(self, worker):
        sleeper = worker().rests()
        with transaction.atomic():
            enqueue()
            with transaction.atomic():
                enqueue()
                transaction.set_rollback(True)
            sleeper.run_once()
            assert not sleeper.sleeps()

        sleeper.run_until_asleep()

    def test_jobs_of_the_future_ring_when_they_are_due_before_it_may_look_by_itself(self, worker):
        """With POLL_SECONDS of an hour, and chance: such a job would wait for the next look."""
        sleeper = worker().fall_asleep()
        times = here("SELECT clock_timestamp() + interval '72 min', clock_timestamp() + interval '76 min'")[0]

        enqueue(run_after=times[1])
        assert sleeper.run_once() == []
        enqueue(run_after=times[0])
        assert sleeper.run_once() == ["claim"]


def test_a_look_answers_the_rings_before_it_and_no_later_one():
    pending = PendingNotifications()
    pending.add(1.0)
    pending.add(3.0)

    pending.acknowledge(2.0)
    assert pending.age(now=10.0) == 8.0

    pending.acknowledge(3.0)
    assert pending.age(now=10.0) == 0.0


class TestHandover:
    def test_single_jobs_wake_it_again_and_again_and_it_sleeps_on(self, worker):
        sleeper = worker().fall_asleep()

        for _ in range(20):
            enqueue()
            assert sleeper.run_once() == ["claim"]
            sleeper.finds().run_once()

        assert sleeper.sleeps()

    def test_a_child_that_listens_by_itself_is_not_woken_for_what_it_has_heard(self, worker, monkeypatch):
        monkeypatch.setattr(dispatcher_module, "HAND_OVER_SECONDS", 1000.0)
        sleeper = worker().fall_asleep()
        assert sleeper.vitals().leader_since
        enqueue()
        assert sleeper.run_once() == ["claim"]

        sleeper.listens()
        enqueue()

        assert sleeper.run_once() == []

    def test_a_child_that_has_heard_and_looked_before_its_supervisor_knew_is_not_taken_for_dead(self, worker):
        sleeper = worker().fall_asleep()
        sleeper.listens()
        leader_since = sleeper.vitals().leader_since
        enqueue()
        sleeper.finds()

        assert sleeper.run_once() == []
        sleeper.run_until("scan")
        sleeper.rests().run_once()

        assert sleeper.vitals().leader_since == leader_since
        assert sleeper.dispatcher._pending.since is None

    def test_one_that_is_rung_and_has_no_free_slot_hands_over(self, worker):
        leader, other = worker().fall_asleep(), worker().rests()
        assert other.run_once() == []  # another one is the leader, and one of them is enough
        leader.finds(all_it_wanted=True).run_once()
        assert leader.sleeps()

        enqueue()
        assert other.run_once() == []
        wait_until(lambda: (leader.run_once() and False) or not leader.dispatcher.locks.leader_since, "it to leave")

        assert other.run_once() == ["scan"]
        assert other.sleeps()

    def test_one_that_finds_more_than_it_can_take_hands_over(self, worker):
        leader, other = worker().fall_asleep(), worker().rests()
        other.run_once()
        leader.finds(all_it_wanted=True)

        leader.dispatcher.more_jobs()
        wait_until(lambda: leader.run_once() or not leader.dispatcher.locks.leader_since, "it to leave")

        assert other.run_once() == ["scan"]

    def test_one_whose_children_do_not_answer_hands_over(self, worker, monkeypatch):
        monkeypatch.setattr(dispatcher_module, "NO_RESPONSE_SECONDS", 0.05)
        leader, other = worker().fall_asleep(), worker().rests()
        other.run_once()

        enqueue()
        assert leader.run_once() == ["claim"]
        wait_until(lambda: leader.run_once() or not leader.dispatcher.locks.leader_since, "it to leave")

        assert other.run_once() == ["scan"]
        assert leader.run_once() == []  # it does not take back what it has just given away

    def test_one_that_stops_hands_over_and_sleeps_no_more(self, worker):
        leader, other = worker().fall_asleep(), worker().rests()
        other.run_once()

        leader.dispatcher.retire()
        leader.run_once()

        assert other.run_once() == ["scan"]
        leader.rests().run_once()
        assert not leader.dispatcher.locks.leader_since

    def test_one_that_waits_for_an_enqueue_in_flight_hands_over_too(self, worker, monkeypatch, libpq):
        monkeypatch.setattr(idle_locks, "WAIT_SECONDS", 0.2)
        leader = worker().rests()
        with in_flight():
            wait_until(lambda: leader.run_once() is not None and leader.dispatcher.locks.waiting_since, "it to wait")

            leader.dispatcher.locks.release_locks()

        assert not leader.dispatcher.locks.waiting_since
        assert advisory_locks() == 0


class TestSeveralWorkers:
    def test_of_those_with_the_same_queues_one_alone_is_woken(self, worker):
        sleepers = [worker(excluded=["a", "b"]) for _ in range(3)]
        for sleeper in sleepers:
            sleeper.rests().run_once()
            sleeper.rests().run_once()

        enqueue(queue_name="c")

        assert [sleeper.run_once() for sleeper in sleepers] == [["claim"], [], []]

    def test_those_with_other_queues_hear_the_bell_whoever_has_the_lock(self, worker):
        """The lock of "any queue" is one, and who has it need not serve the queue."""
        first, second = worker(excluded=["b"]).fall_asleep(), worker()
        assert second.rests().run_once() == ["scan"] or second.dispatcher.locks.leader_since
        second.rests().run_once()

        enqueue(queue_name="b")

        assert second.run_once() == ["claim"]
        assert first.dispatcher.locks._held == {ANY_KEY}
        assert second.dispatcher.locks._held == set()

    def test_a_named_queue_has_a_lock_of_its_own(self, worker):
        mail, slow = worker("email").fall_asleep(), worker("slow", "slower").fall_asleep()

        enqueue(queue_name="default")
        assert (mail.run_once(), slow.run_once()) == ([], [])
        enqueue_jobs(5, queue_name="email")
        assert "claim" in mail.run_once()
        enqueue(queue_name="slower")
        assert "claim" in slow.run_once()

    def test_a_worker_of_many_queues_sleeps_on_the_lock_of_any(self, worker):
        many = worker(*(f"queue {n}" for n in range(50))).fall_asleep()

        enqueue(queue_name="queue 49")

        assert many.run_once() == ["claim"]
        assert advisory_locks() == 2

    def test_the_next_one_is_woken_after_the_death_of_the_first(self, worker, monkeypatch):
        monkeypatch.setattr(idle_locks, "RETRY_SECONDS", 0.05)
        leader, other = worker().fall_asleep(), worker().rests()
        other.run_once()

        here("SELECT pg_terminate_backend(%s)", [leader.connection.info.backend_pid])
        enqueue()  # unheard by both

        wait_until(lambda: "scan" in other.rests().run_once(), "the other to look")
        assert other.sleeps()

    def test_a_scheduled_job_that_a_second_enqueue_has_found_does_not_ring(self, worker):
        """A wish that comes again and again, for a job that waits half a minute for all of them."""
        later = timezone.now() + timedelta(seconds=30)
        tasks.add.using(job_key="k", run_after=later).enqueue(1, 2)
        sleeper = worker().fall_asleep()

        with transaction.atomic():
            tasks.add.using(job_key="k", run_after=later).enqueue(1, 2)

        assert sleeper.run_once() == []

    def test_a_pending_job_that_a_second_enqueue_has_found_rings_at_the_commit(self, worker):
        """Until then claims pass over it."""
        tasks.add.using(job_key="k").enqueue(1, 2)
        sleeper = worker().fall_asleep()

        with transaction.atomic():
            tasks.add.using(job_key="k").enqueue(1, 2)
            assert sleeper.run_once() == []

        assert sleeper.run_once() == ["claim"]

    @pytest.mark.parametrize("names", [(), ("default",)], ids=["all queues", "one queue"])
    def test_jobs_that_are_given_back_ring_once(self, worker, names):
        enqueue_jobs(4)
        claims = claim_jobs(4)
        sleeper = worker(*names).fall_asleep()

        Job.objects.release(claims)

        assert sleeper.run_once() == ["claim"]
        assert sleeper.notification_count == 1


class TestLostConnections:
    def test_a_wait_whose_connection_is_lost_is_an_error(self, worker, monkeypatch):
        monkeypatch.setattr(idle_locks, "RESPONSE_SECONDS", 10_000.0)
        sleeper = worker().rests()
        with in_flight():
            sleeper.run_once()
            here("SELECT pg_terminate_backend(%s)", [sleeper.dispatcher.locks._waiting.info.backend_pid])

            with pytest.raises(psycopg.OperationalError):
                wait_until(lambda: sleeper.rests().run_once() and False, "the end of the connection")

    def test_a_table_that_was_made_anew_has_other_locks(self, worker):
        """As after pg_restore --clean: enqueues would see nobody asleep, and each job wait for a poll."""
        sleeper = worker().fall_asleep()
        sleeper.dispatcher.locks.check()

        here("ALTER TABLE django_pgqueue_job RENAME TO job_of_before")
        here("CREATE TABLE django_pgqueue_job (LIKE job_of_before)")
        try:
            with pytest.raises(psycopg.OperationalError, match="recreated"):
                sleeper.dispatcher.locks.check()
        finally:
            here("DROP TABLE django_pgqueue_job")
            here("ALTER TABLE job_of_before RENAME TO django_pgqueue_job")

    def test_a_lock_that_was_waited_for_is_minded(self, worker):
        sleeper = worker().rests()
        with in_flight():
            sleeper.run_once()
        sleeper.run_until_asleep()

        here("SELECT pg_terminate_backend(%s)", [sleeper.dispatcher.locks._waiting.info.backend_pid])

        assert sleeper.dispatcher.locks.descriptors
        with pytest.raises(psycopg.OperationalError):
            wait_until(lambda: sleeper.rests().run_once() and False, "the end of the connection")

    def test_the_locks_of_a_session_that_only_the_server_still_has_go_with_it(self, worker):
        """As when the network has swallowed a connection: the server might keep it for hours."""
        sleeper = worker().fall_asleep()
        lost = sleeper.connection  # is not closed
        sleeper.dispatcher.close()
        sleeper._session = Session("default", "test listener")

        sleeper.connect()

        assert sleeper.rests().run_once() == ["scan"]
        assert sleeper.sleeps()
        lost.close()


class TestOption:
    @pytest.mark.parametrize(("notify", "received"), [("asleep", 0), ("always", 1), ("never", 0)])
    def test_while_nobody_sleeps(self, settings, notify, received):
        settings.TASKS = {"default": backend(NOTIFY=notify)}
        with second_connection() as listener:
            pending = []
            sql(listener, f"LISTEN {CHANNEL}")
            listener.connection.add_notify_handler(pending.append)

            tasks.add.enqueue(1, 2)
            tasks.add.enqueue_many([[1, 2]] * 3)
            sql(listener, "SELECT 1")  # with whose answer comes what was committed before

        assert len(pending) == 2 * received

    def test_a_worker_told_never_to_notify_does_not_sleep(self, worker):
        poller = worker(notify="never")

        assert poller.rests().run_once() == []
        assert advisory_locks() == 0

    def test_told_never_to_notify_an_enqueue_does_not_even_if_somebody_sleeps(self, settings, worker):
        settings.TASKS = {"default": backend(NOTIFY="never")}
        sleeper = worker().fall_asleep()

        tasks.add.enqueue(1, 2)
        tasks.add.using(job_key="key").enqueue(1, 2)
        tasks.add.enqueue_many([[1, 2]] * 3)

        assert sleeper.run_once() == []

    @pytest.mark.parametrize(("notify", "can_prepare"), [("asleep", False), ("never", True)])
    def test_only_a_transaction_that_did_not_notify_can_be_prepared(self, settings, notify, can_prepare):
        """The reason for "never"."""
        settings.TASKS = {"default": backend(NOTIFY=notify)}
        with second_connection() as sleeper:
            fall_asleep(sleeper)

            here("BEGIN")
            tasks.add.enqueue(1, 2)
            if can_prepare:
                here("PREPARE TRANSACTION 'second phase'")
                here("COMMIT PREPARED 'second phase'")
            else:
                with pytest.raises(DatabaseError, match="LISTEN, UNLISTEN, or NOTIFY"):
                    here("PREPARE TRANSACTION 'second phase'")

        assert Job.objects.count() == can_prepare

    @pytest.mark.parametrize("action", ["cancel", "requeue", "unhold"])
    def test_what_people_do_to_jobs_can_be_prepared_then(self, settings, action):
        settings.TASKS = {"default": backend(NOTIFY="never")}
        with second_connection() as sleeper:
            fall_asleep(sleeper)
            job_id = Job.objects.enqueue(new_job(), "never").id
            before = {"cancel": lambda: claim_jobs(1), "requeue": Job.objects.cancel, "unhold": Job.objects.hold}
            before[action]()

            here("BEGIN")
            changed = getattr(actions, action)(connections["default"], [job_id])
            here("PREPARE TRANSACTION 'second phase'")
            here("ROLLBACK PREPARED 'second phase'")

        assert set(changed) == {job_id}


@pytest.mark.direct("behind a pooler nobody sleeps")
class TestProcesses:
    """Real workers, which look by themselves every ten minutes."""

    def start_two(self, start_worker):
        workers = [start_worker("--concurrency", "1", POLL_SECONDS="600").wait_ready() for _ in range(2)]
        wait_until(sleeping_supervisors, "one of them to sleep")
        return workers

    def test_a_worker_hands_over_when_its_slots_are_taken_and_when_it_stops(self, start_worker):
        workers = self.start_two(start_worker)
        with barrier(71):
            mark_and_wait_for.enqueue("first", 71)
            wait_for_mark("first")

            leave_mark.enqueue("second")
            wait_for_mark("second")
            leave_mark.enqueue("third")
            wait_for_mark("third")

        [supervisor] = wait_until(sleeping_supervisors, "one of them to sleep")
        [first] = [worker for worker in workers if worker.pid == supervisor]
        [second] = [worker for worker in workers if worker is not first]
        with barrier(72) as lock:
            mark_and_wait_for.enqueue("in hand", 72)
            wait_for_mark("in hand")
            first.signal(SIGTERM)  # one of the two has that job

            leave_mark.enqueue("next")
            lock.release()
            wait_for_mark("next")

        assert (first.wait(), second.stop()) == (0, 0)

    def test_when_the_one_that_sleeps_is_killed_another_takes_its_place(self, start_worker):
        workers = self.start_two(start_worker)
        [supervisor] = sleeping_supervisors()
        [killed] = [worker for worker in workers if worker.pid == supervisor]
        [other] = [worker for worker in workers if worker is not killed]

        killed.kill_all()
        leave_mark.enqueue("unheard")

        wait_for_mark("unheard")
        wait_until(lambda: sleeping_supervisors() == [other.pid], "the other to sleep")
        leave_mark.enqueue("heard")
        wait_for_mark("heard")
        assert other.stop() == 0

    def test_a_child_that_is_killed_leaves_no_job_behind(self, start_worker):
        worker = start_worker("--processes", "2", "--concurrency", "1", POLL_SECONDS="600")
        wait_until(lambda: worker.log.count("is ready") == 2, "two children")
        wait_until(sleeping_supervisors, "it to sleep")

        for number in range(4):
            children = wait_until(lambda: worker.children()[1:] and worker.children(), "two children")
            os.kill(children[number % 2], SIGKILL)
            leave_mark.enqueue(f"{number}")
            wait_for_mark(f"{number}")

        assert worker.stop() == 0

    def test_one_of_many_idle_children_looks_for_a_job(self, start_worker):
        """Each job costs few statements, however many children there are."""
        jobs, children = 20, 4
        [(tomorrow,)] = here("SELECT clock_timestamp() + interval '1 day'")
        enqueue(run_after=tomorrow)  # so that each child knows the band, and sends a claim whenever it is woken
        with Proxy.to_database() as proxy:
            worker = start_worker("--processes", f"{children}", DATABASE_URL=proxy.url, POLL_SECONDS="600")
            wait_until(lambda: worker.log.count("is ready") == children, "all children")
            wait_until(sleeping_supervisors, "it to sleep")

            with proxy.recording() as statements:
                for number in range(jobs):
                    wait_for_status(leave_mark.enqueue(f"{number}").id, "done")

            assert worker.stop() == 0
        theirs = [statement for name, statement in statements if name.startswith("pgqueue child")]
        assert sum("SET status = 'done'" in statement for statement in theirs) == jobs
        searches = sum("SET status = 'running'" in each or "WITH RECURSIVE" in each for each in theirs)
        assert jobs <= searches <= 3 * jobs < children * jobs


class TestRandomized:
    def test_no_wake_up_is_missed(self, worker, monkeypatch):
        """
        Workers and enqueues at random, in short and long transactions. No worker looks, or tries the locks again,
        unless it is told to: each job is run because someone was rung, or looked when he fell asleep.
        """
        monkeypatch.setattr(idle_locks, "WAIT_SECONDS", 0.1)
        monkeypatch.setattr(idle_locks, "RETRY_SECONDS", 10_000.0)
        seed = random.randrange(2**32)
        producers = [InThread(lambda n=n: produce(random.Random(seed + n))) for n in range(3)]
        stop = threading.Event()
        workers = [InThread(lambda n=n: serve(stop, random.Random(seed - n - 1))) for n in range(3)]
        try:
            for producer in producers:
                producer.result()
            wait_until(lambda: not Job.objects.filter(status="pending").exists(), f"all jobs, seed {seed}")
        finally:
            stop.set()
            for each in workers:
                each.result()

        assert Job.objects.count() > 50


def produce(rng, jobs=40):
    """Enqueue now and then, in transactions that are short or long, and rolled back now and then."""
    for _ in range(jobs):
        time.sleep(rng.expovariate(100))
        with transaction.atomic():
            enqueue()
            time.sleep(rng.choice((0, 0, 0.002, 0.03)))
            transaction.set_rollback(rng.random() < 0.1)


def serve(stop, rng):
    """A worker of one slot. It claims when it was told to, and when it has run a job."""
    worker = Worker()
    try:
        is_woken = True
        while not stop.is_set():
            if is_woken:
                started_at = NOW()
                is_woken = bool(Job.objects.claim("worker"))
                worker.scanned(started_at, has_found=is_woken)
                time.sleep(rng.choice((0, 0.001, 0.02)) * is_woken)
            is_woken = bool(worker.run_once()) or is_woken
            time.sleep(0.001)
    finally:
        worker.close()
