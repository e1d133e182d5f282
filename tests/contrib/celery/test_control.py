"""Remote control commands are answered from the tables."""

import json
from datetime import timedelta
from unittest.mock import Mock

import pytest
from celery import chord, signals
from celery.backends.base import DisabledBackend
from celery.exceptions import ChordError
from django.db import DataError
from django.db.models.functions import Now

from django_pgqueue import registry
from django_pgqueue.contrib.celery import control, revocation, transport
from django_pgqueue.core.states import WAITING
from django_pgqueue.models import Job, Worker
from django_pgqueue.testing import run_jobs
from tests.support.helpers import InThread, claim_one, run_sql, second_connection
from tests.support.jobs import enqueue
from tests.support.projects.tenants import tenant_backend

from .helpers import TASKS, job_of, marks, recording, run_all
from .project import tasks

pytestmark = pytest.mark.django_db


def add_worker(host, **fields):
    return Worker.objects.create(
        name=f"{host}:1", hostname=host, process_id=1, concurrency=2, backend="default", **fields
    )


def send_waiting(status, **options):
    result = (tasks.limited if status == "blocked" else tasks.now).apply_async(**options)
    if status == "held":
        job_of(result).hold()
    assert job_of(result).status == status
    return result


@pytest.mark.parametrize("terminate", [False, True])
@pytest.mark.parametrize("status", WAITING)
def test_revoking_a_waiting_task_cancels_its_job_and_tells_celery(status, terminate):
    result, other = send_waiting(status, countdown=60), send_waiting(status)

    with recording(signals.task_revoked) as calls:
        result.revoke(terminate=terminate)

    assert (job_of(result).status, result.state, job_of(other).status) == ("cancelled", "REVOKED", status)
    assert [(each["request"].id, each["terminated"], each["expired"]) for each in calls] == [(result.id, False, False)]
    assert str(result.result) == "revoked"


@pytest.mark.django_db(transaction=True)
def test_a_revocation_that_fails_does_not_undo_a_tenant_that_is_set_once(settings):
    settings.TENANT_LIMIT_SET_CALLS = True

    with tenant_backend() as wrapper:
        wrapper.set_schema("green")
        with pytest.raises(DataError):
            revocation._cancel(Job.objects.extra(where=["1 / 0 = 1"]))

        assert run_sql("SELECT current_setting('shop.tenant', true)") == [("green",)]


def test_a_later_step_of_a_chain_can_be_revoked_and_then_requeued():
    result = (tasks.note.si("first") | tasks.note.si("second"))()

    tasks.note.AsyncResult(result.id).revoke()
    assert result.state == "REVOKED"
    run_jobs()

    assert (marks(), job_of(result).status, result.state) == (["first"], "cancelled", "REVOKED")
    job_of(result).requeue()
    run_jobs()
    assert marks() == ["first", "second"]


def test_revoking_a_claimed_task_stops_it_from_starting():
    result = tasks.note.delay("revoked")
    claimed = claim_one()

    result.revoke()
    assert result.state == "PENDING"
    Job.objects.release([claimed.claim])
    run_jobs()

    assert (marks(), job_of(result).status, result.state) == ([], "cancelled", "REVOKED")


def test_revoking_a_task_without_a_job_changes_only_a_result_that_has_not_started(app):
    expected = {
        "PENDING": "REVOKED",
        "RECEIVED": "REVOKED",
        "RETRY": "REVOKED",
        "STARTED": "STARTED",
        "SUCCESS": "SUCCESS",
    }
    for state in expected:
        app.backend.store_result(state, None, state)

    app.control.revoke(list(expected))

    assert {state: app.AsyncResult(state).state for state in expected} == expected


def test_a_job_that_was_revoked_while_it_waited_runs_when_requeued():
    result = tasks.note.delay("requeued")
    result.revoke()

    job_of(result).requeue()
    run_jobs()

    assert marks() == ["requeued"]


def test_a_task_can_be_revoked_without_a_result_backend(app, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(type(app), "backend", DisabledBackend(app))
        app.control.revoke("later")

    tasks.note.apply_async(["revoked"], task_id="later")
    run_jobs()

    assert marks() == []


def test_only_terminate_cancels_a_running_job_and_it_does_not_wait(monkeypatch):
    monkeypatch.setattr(revocation, "time", Mock())
    result = start(tasks.now.delay(), "a:1:2:3")

    result.revoke()
    assert job_of(result).status == "running"
    result.revoke(terminate=True)

    assert (job_of(result).status, revocation.time.mock_calls) == ("cancelled", [])


def test_a_revocation_does_not_apply_to_tasks_that_are_sent_much_later(app):
    add_worker("a")
    for celery_id, age in {"old": timedelta(days=31), "early": timedelta(days=1), "recent": timedelta(hours=1)}.items():
        app.control.revoke(celery_id)
        revocation.Revocation.objects.filter(value=celery_id).update(revoked_at=Now() - age)
    app.control.revoke_by_stamped_headers({"tenant": "a"})
    assert app.control.inspect().revoked() == {"celery@a": ["recent"]}
    assert {each.value for each in revocation.Revocation.objects.all()} == {"early", "recent", "a"}

    start(tasks.now.delay(), "a:1:2:3")
    Job.objects.update(created_at=Now() - timedelta(days=2))
    for celery_id in ("early", "recent"):
        tasks.note.apply_async([celery_id], task_id=celery_id)
    run_jobs()

    assert marks() == ["early"]


def test_a_revocation_applies_to_a_task_that_has_waited_since_then(app):
    tasks.note.si("late").stamp(tenant="a").delay()
    app.control.revoke_by_stamped_headers({"tenant": "a"})
    Job.objects.update(created_at=Now() - timedelta(days=2))
    revocation.Revocation.objects.update(revoked_at=Now() - timedelta(days=1))

    run_jobs()

    assert marks() == []


def test_a_revocation_is_confirmed_on_request(app):
    add_worker("a")

    assert app.control.revoke("1", reply=True) == [{"celery@a": {"ok": "tasks {'1'} flagged as revoked"}}]
    assert "not terminated" in app.control.revoke_by_stamped_headers({"a": 1}, reply=True)[0]["celery@a"]["ok"]


def test_a_command_can_be_sent_as_a_pickle(app, monkeypatch):
    monkeypatch.setattr(app.control.mailbox, "serializer", "pickle")
    result = tasks.now.delay()

    result.revoke()

    assert job_of(result).status == "cancelled"


def start(result, owner):
    claim_one(owner)
    Job.objects.filter(job_key=result.id).update(metadata=job_of(result).metadata | {"_celery_started": 1})
    return result


def test_celery_is_told_that_a_started_task_was_terminated():
    result = start(tasks.now.delay(), "a:1:2:3")

    with recording(signals.task_revoked) as calls:
        result.revoke(terminate=True)

    assert ([each["terminated"] for each in calls], str(result.result)) == ([True], "terminated")


def test_revoking_a_member_fails_its_chord():
    result = chord([tasks.add.s(1, 2), tasks.add.s(3, 4)])(tasks.total.s())

    result.parent.results[0].revoke()
    run_all()

    assert isinstance(result.result, ChordError)


def test_jobs_whose_message_cannot_be_read_are_revoked_with_the_others(app):
    damaged = [tasks.now.delay() for _ in range(2)]
    for result, metadata in zip(damaged, [None, {"_celery": "{}"}], strict=True):
        Job.objects.filter(job_key=result.id).update(metadata=metadata)
    results = [*damaged, app.send_task("unknown"), tasks.now.apply_async(serializer="pickle"), tasks.now.delay()]

    app.control.revoke([each.id for each in results])

    assert {(job_of(each).status, each.state) for each in results} == {("cancelled", "REVOKED")}


def test_tasks_can_be_revoked_by_a_stamp(app):
    for tenant in "abca":
        tasks.note.si(tenant).stamp(tenant=tenant, region="north").delay()

    app.control.revoke_by_stamped_headers({"tenant": ["a", "c"], "region": None})
    run_jobs()

    assert marks() == ["b"]


def test_a_revoked_value_of_another_stamp_lets_a_task_start_and_acknowledges_it(app):
    result = tasks.note.si("runs").stamp(region="a").delay()

    app.control.revoke_by_stamped_headers({"tenant": "a"})
    run_jobs()

    assert (marks(), job_of(result).max_attempts) == (["runs"], 1)


@pytest.mark.parametrize(("terminate", "status"), [(False, "running"), (True, "cancelled")])
def test_only_terminate_stops_a_running_task_with_a_revoked_stamp(app, terminate, status):
    results = [tasks.note.si(tenant).stamp(tenant=tenant).delay() for tenant in "ab"]
    Job.objects.claim("worker", 2)

    app.control.revoke_by_stamped_headers({"tenant": "a"}, terminate=terminate)

    assert [job_of(each).status for each in results] == [status, "running"]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("by_stamp", [False, True])
@pytest.mark.parametrize("stays_locked", [False, True])
def test_terminate_waits_for_a_heartbeat_and_reports_a_longer_lock(app, monkeypatch, caplog, by_stamp, stays_locked):
    result = tasks.note.si("a").stamp(tenant="a").delay()
    claim_one()
    cancel = revocation._cancel

    def cancel_and_unlock(targets):
        cancelled = cancel(targets)
        other.connection.rollback()
        return cancelled

    if not stays_locked:
        monkeypatch.setattr(revocation, "_cancel", cancel_and_unlock)
    with second_connection() as other:
        other.connection.execute("BEGIN; UPDATE django_pgqueue_job SET lease_until = lease_until")
        if by_stamp:
            app.control.revoke_by_stamped_headers({"tenant": "a"}, terminate=True)
        else:
            result.revoke(terminate=True)

    assert (job_of(result).status, result.state) == (
        ("running", "PENDING") if stays_locked else ("cancelled", "REVOKED")
    )
    assert (f"Job {job_of(result).pk} was not terminated" in caplog.text) == stays_locked


def test_ping_is_answered_for_each_host_with_a_live_worker(app):
    assert (app.control.ping(), app.control.inspect().ping()) == ([], None)
    add_worker("a"), add_worker("b"), add_worker("silent", seen_at=Now() - timedelta(minutes=5))
    Worker.objects.filter(pk=add_worker("elsewhere").pk).update(backend="other")

    assert app.control.ping() == [{"celery@a": {"ok": "pong"}}, {"celery@b": {"ok": "pong"}}]
    assert app.control.ping(["celery@b"]) == [{"celery@b": {"ok": "pong"}}]


@pytest.mark.django_db(transaction=True)
def test_each_thread_gets_the_replies_to_its_own_command(app, monkeypatch):
    add_worker("a"), add_worker("b")
    drain_events, others = transport.Transport.drain_events, []

    def ping_before_draining(*args, **kwargs):
        monkeypatch.setattr(transport.Transport, "drain_events", drain_events)
        others.extend(InThread(lambda: app.control.ping(["celery@b"])).result())
        return drain_events(*args, **kwargs)

    monkeypatch.setattr(transport.Transport, "drain_events", ping_before_draining)

    assert app.control.ping(["celery@a"]) == [{"celery@a": {"ok": "pong"}}]
    assert others == [{"celery@b": {"ok": "pong"}}]


def test_inspect_tells_reserved_from_scheduled_tasks(app):
    add_worker("a", serves={"named": ["default"], "excluded": []})
    reserved, scheduled = tasks.add.delay(1, 2), tasks.add.apply_async([3, 4], countdown=60)
    claim_one("a:1:2:3")
    inspect = app.control.inspect(["celery@a"])

    assert inspect.active() == {"celery@a": []}
    assert [(each["id"], each["args"]) for each in inspect.reserved()["celery@a"]] == [(reserved.id, [1, 2])]
    assert [each["request"]["id"] for each in inspect.scheduled()["celery@a"]] == [scheduled.id]
    assert inspect.query_task(scheduled.id)["celery@a"][scheduled.id][0] == "reserved"
    assert [queue["name"] for queue in inspect.active_queues()["celery@a"]] == ["celery"]
    assert inspect.stats()["celery@a"]["pool"]["max-concurrency"] == 2
    assert f"{TASKS}.add" in inspect.registered()["celery@a"]


def test_a_node_reports_its_own_tasks(app):
    add_worker("a"), add_worker("b")
    early, late = start(tasks.add.delay(1, 2), "a:1:7:x"), start(tasks.reject.delay(True), "b:1:8:x")
    reserved = tasks.add.delay(3, 4)
    claim_one("a:1:9:x")
    inspect = app.control.inspect()

    def listed(replies):
        fields = ("id", "hostname", "worker_pid", "acknowledged", "time_start")
        return [[each[name] for name in fields] for reply in replies.values() for each in reply]

    assert listed(inspect.active()) == [
        [early.id, "celery@a", 7, True, job_of(early).claimed_at.timestamp()],
        [late.id, "celery@b", 8, False, job_of(late).claimed_at.timestamp()],
    ]
    assert listed(inspect.reserved()) == [[reserved.id, "celery@a", None, False, None]]
    assert [inspect.active(safe)["celery@a"][0]["args"] for safe in (False, True)] == [[1, 2], "(1, 2)"]
    assert inspect._request("reserved", safe=True)["celery@a"][0]["args"] == "(3, 4)"
    found = inspect.query_task(early.id, reserved.id)
    assert {key: state for key, (state, _) in found["celery@a"].items()} == {
        early.id: "active",
        reserved.id: "reserved",
    }
    assert (found["celery@b"], inspect.stats()["celery@a"]["pool"]["processes"]) == ({}, [7, 9])


def test_the_first_node_reports_the_next_scheduled_tasks(app, monkeypatch):
    monkeypatch.setattr(control, "MAX_SCHEDULED", 2)
    add_worker("a"), add_worker("b")
    _, second, _ = (send_waiting("pending", countdown=seconds) for seconds in (900, 600, None))
    first = send_waiting("blocked", countdown=300)

    scheduled, found = app.control.inspect().scheduled(), app.control.inspect().query_task(first.id)

    assert [(each["request"]["id"], each["eta"], each["priority"]) for each in scheduled["celery@a"]] == [
        (each.id, job_of(each).available_at.isoformat(), 6) for each in (first, second)
    ]
    assert (scheduled["celery@b"], list(found["celery@a"]), found["celery@b"]) == ([], [first.id], {})


def test_a_node_reports_the_queues_that_it_serves(app):
    add_worker("a", serves={"named": [], "excluded": ["email"]})
    add_worker("b", serves={"named": ["email", "unlisted"], "excluded": []})

    replies = app.control.inspect().active_queues()

    assert [[each["name"] for each in reply] for reply in replies.values()] == [
        ["celery", "slow"],
        ["email", "unlisted"],
    ]
    assert replies["celery@a"][0]["exchange"]["name"] == "celery"


def test_a_node_reports_its_settings_and_statistics(app):
    app.conf.update(task_soft_time_limit=30, task_time_limit=60)
    add_worker("a")
    inspect = app.control.inspect()

    stats, conf, report, clock = (getattr(inspect, name)()["celery@a"] for name in ("stats", "conf", "report", "clock"))

    assert (conf["timezone"], list(report), list(clock)) == ("Europe/Berlin", ["ok"], ["clock"])
    assert stats.keys() == {"broker", "clock", "pid", "pool", "prefetch_count", "rusage", "total", "uptime"}
    assert (len(stats["pool"]), stats["pool"]["timeouts"], len(stats["rusage"])) == (7, [30, 60], 16)
    assert "password" not in stats["broker"]


def test_purge_cancels_the_due_celery_jobs(app):
    due, later = tasks.add.delay(1, 2), tasks.add.apply_async([3, 4], countdown=60)
    with app.connection() as connection:
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 1

    assert app.control.purge() == 1
    assert (job_of(due).status, job_of(later).status) == ("cancelled", "pending")


def test_purging_a_queue_spares_held_jobs_native_tasks_and_other_queues(app):
    purged = {send_waiting(status).id for status in ("pending", "blocked")}
    send_waiting("held"), send_waiting("pending", queue="slow"), enqueue()
    Job.objects.filter(job_key=send_waiting("pending").id).update(backend="other")

    with app.connection() as connection:
        assert connection.default_channel.queue_purge("celery") == 2

    assert {job.job_key for job in Job.objects.filter(status="cancelled")} == purged


def test_a_queue_can_be_read_as_on_redis(app):
    add_worker("a")
    second, third, first = (tasks.now.apply_async(priority=priority).id for priority in (0, 0, 5))

    with app.connection() as connection:
        channel = connection.default_channel
        assert tuple(channel.queue_declare("celery")) == ("celery", 3, 1)

        def ids(start, end):
            return [json.loads(item)["headers"]["id"] for item in channel.client.lrange("celery", start, end)]

        assert (ids(0, -1), ids(1, 9), ids(-2, -2), ids(5, 9)) == (
            [third, second, first],
            [second, first],
            [second],
            [],
        )
        assert (ids(-3, 0), ids(0, -2), ids(0, 3)) == ([third], [third, second], [third, second, first])
        assert json.loads(channel.client.lindex("celery", -1))["headers"]["id"] == first
        assert (channel.client.llen("celery"), channel.client.lindex("email", -1)) == (3, None)


def test_revoking_finds_repeated_ids_without_reading_the_backlog(app):
    from django_pgqueue.contrib.celery import conf, jobs

    def read_pages():
        query = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname ~ 'pgqueue_job'"
        return run_sql(query)[0][0]

    for celery_id in ("same", "same", "same-", "sam"):
        tasks.add.apply_async([1, 2], task_id=celery_id)
    tasks.note.apply_async(["other task"], task_id="same")
    registry.find(f"celery:{TASKS}.now").enqueue_many([()] * 5_000, job_keys=map(str, range(5_000)))
    run_sql("ANALYZE django_pgqueue_job")

    before = read_pages()
    found = jobs.with_ids(["same"], conf.get_options(), "pending")
    pages = read_pages() - before

    assert sorted(job.job_key.split()[0] for job in found) == ["same"] * 3
    assert pages < 60


def test_other_commands_are_refused(app):
    with pytest.raises(NotImplementedError, match="'rate_limit'"):
        app.control.rate_limit("mail.send", "1/s")
