"""Remote control commands are answered from the tables."""

import json
from datetime import timedelta

import pytest
from celery import chord, signals
from celery.exceptions import ChordError
from django.db.models.functions import Now

from django_pgqueue import registry
from django_pgqueue.contrib.celery import revocation
from django_pgqueue.models import Job, Worker
from django_pgqueue.testing import run_jobs
from tests.support.helpers import claim_one, here, second_connection

from .helpers import TASKS, job_of, marks, run_all
from .project import tasks

pytestmark = pytest.mark.django_db


def add_worker(host, **fields):
    return Worker.objects.create(
        name=f"{host}:1", hostname=host, process_id=1, concurrency=2, backend="default", **fields
    )


def test_revoking_a_waiting_task_cancels_its_job_and_tells_celery():
    revoked = []
    result = tasks.note.apply_async(["revoked"], countdown=60)

    def receiver(request, **kwargs):
        revoked.append(request.id)

    signals.task_revoked.connect(receiver)
    result.revoke()
    signals.task_revoked.disconnect(receiver)

    assert (job_of(result).status, result.state, revoked) == ("cancelled", "REVOKED", [result.id])


def test_a_later_step_of_a_chain_can_be_revoked_and_then_requeued():
    result = (tasks.note.si("first") | tasks.note.si("second"))()

    tasks.note.AsyncResult(result.id).revoke()
    run_jobs()

    assert (marks(), job_of(result).status, result.state) == (["first"], "cancelled", "REVOKED")
    job_of(result).requeue()
    run_jobs()
    assert marks() == ["first", "second"]


def test_revoking_a_claimed_task_stops_it_from_starting():
    result = tasks.note.delay("revoked")
    claimed = claim_one()

    result.revoke()
    Job.objects.release([claimed.claim])
    run_jobs()

    assert (marks(), job_of(result).status) == ([], "cancelled")


def test_revoking_a_member_fails_its_chord():
    result = chord([tasks.add.s(1, 2), tasks.add.s(3, 4)])(tasks.total.s())

    result.parent.results[0].revoke()
    run_all()

    assert isinstance(result.result, ChordError)


def test_tasks_can_be_revoked_by_a_stamp(app):
    for tenant in "ab":
        tasks.note.si(tenant).stamp(tenant=tenant).delay()

    app.control.revoke_by_stamped_headers({"tenant": "a"})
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

    assert app.control.ping() == [{"celery@a": {"ok": "pong"}}, {"celery@b": {"ok": "pong"}}]
    assert app.control.ping(["celery@b"]) == [{"celery@b": {"ok": "pong"}}]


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


def test_purge_cancels_the_due_celery_jobs(app):
    due, later = tasks.add.delay(1, 2), tasks.add.apply_async([3, 4], countdown=60)
    with app.connection() as connection:
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 1

    assert app.control.purge() == 1
    assert (job_of(due).status, job_of(later).status) == ("cancelled", "pending")


def test_a_queue_can_be_read_as_on_redis(app):
    add_worker("a")
    first, second, third = (tasks.add.delay(number, 1).id for number in range(3))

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
        assert json.loads(channel.client.lindex("celery", -1))["headers"]["id"] == first
        assert (channel.client.llen("celery"), channel.client.lindex("email", -1)) == (3, None)


def test_revoking_finds_repeated_ids_without_reading_the_backlog(app):
    from django_pgqueue.contrib.celery import conf, jobs

    def read_pages():
        return here("SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname ~ 'pgqueue_job'")[0][
            0
        ]

    for celery_id in ("same", "same", "same-", "sam"):
        tasks.add.apply_async([1, 2], task_id=celery_id)
    tasks.note.apply_async(["other task"], task_id="same")
    registry.find(f"celery:{TASKS}.now").enqueue_many([()] * 5_000, job_keys=map(str, range(5_000)))
    here("ANALYZE django_pgqueue_job")

    before = read_pages()
    found = jobs.with_ids(["same"], conf.get_options(), "pending")
    pages = read_pages() - before

    assert sorted(job.job_key.split()[0] for job in found) == ["same"] * 3
    assert pages < 60


def test_other_commands_are_refused(app):
    with pytest.raises(NotImplementedError, match="'rate_limit'"):
        app.control.rate_limit("mail.send", "1/s")
