"""What admission does while an operator has overridden a group's limits, and afterwards."""

import pytest
from django.core.management import call_command
from django.db import connection, transaction

from django_pgqueue.core.keys import Group
from django_pgqueue.core.limits import OVERRIDE_RANK
from django_pgqueue.core.outcomes import Retried
from django_pgqueue.db.base import PLANNER_SETTINGS_SQL
from django_pgqueue.db.limits import admission, blocked_jobs, overrides, refunds, repair
from django_pgqueue.models import Job, LaneCall
from django_pgqueue.overrides import list_overrides, override_limit, reset_limit
from tests.support.database.rows import HOUR, ago, locked, while_committing
from tests.support.features.limits import ERROR, ONE, ORDER, RATE, TWO, admit, distinct, finish_job, run_next
from tests.support.helpers import actor, claim_one, run_sql, sql
from tests.support.jobs import enqueue, enqueue_in

pytestmark = pytest.mark.django_db(transaction=True)

WIDE = Group("limit:wide", limit=600)


def claim_all():
    return sorted(job.id for job in Job.objects.claim("worker", 2_000))


def let_an_hour_pass():
    run_sql("UPDATE django_pgqueue_lanecall SET due_at = due_at - interval '1 h'")


@pytest.mark.parametrize(
    ("group", "limits", "started"),
    [
        (TWO, {"max_running": 0}, 0),
        (TWO, {"max_running": 1}, 1),
        (TWO, {"max_running": 70}, 70),
        (TWO, {"rate": "1/s"}, 2),
        (RATE, {"rate": "60/h"}, 1),
        (RATE, {"rate": "1/s"}, 60),
        (RATE, {"rate": "1/s", "max_running": 5}, 5),
        (RATE, {"max_running": 200}, 3),
        (ORDER, {"max_running": 0}, 0),
    ],
)
@pytest.mark.parametrize("were_admitted", [False, True])
def test_an_override_replaces_the_limits_of_its_group_only(group, limits, started, were_admitted):
    ids, others = enqueue_in([group] * 80), enqueue_in([ONE] * 2)
    if were_admitted:
        admit()

    override_limit(group.name, **limits)

    assert were_admitted or Job.objects.stats().queues[0].due == started + 1
    assert claim_all() == [*ids[:started], others[0]]
    assert repair.repair_groups(connection, None, 10).unchecked_groups == []


def test_a_pause_takes_back_all_admitted_jobs_in_one_check():
    enqueue_in([WIDE] * 600)
    admit()

    override_limit(WIDE.name, max_running=0)
    admit()

    assert set(Job.objects.values_list("status", "attempts")) == {("blocked", 0)}


@pytest.mark.parametrize("max_running", [0, 5])
@pytest.mark.parametrize("finish", [lambda: reset_limit(TWO.name), let_an_hour_pass], ids=["reset", "expiry"])
def test_afterwards_the_declared_limit_applies_also_to_admitted_jobs(max_running, finish):
    ids = enqueue_in([TWO] * 5)
    override_limit(TWO.name, max_running=max_running, duration="1h")
    assert len(admit()) == max_running

    finish()

    assert list_overrides() == []
    assert claim_all() == ids[:2]


@pytest.mark.parametrize(("limits", "started"), [({"rate": "1/m"}, 1), ({"rate": "7/m"}, 7), ({"max_running": 6}, 3)])
def test_a_new_override_replaces_every_part_of_the_earlier_one(limits, started):
    enqueue_in([RATE] * 9)
    override_limit(RATE.name, max_running=2, rate="5/m", by="ann", note="slow")
    [earlier] = list_overrides()

    override_limit(RATE.name, **limits, by="bob")

    [later] = list_overrides()
    assert (len(claim_all()), later.set_by, later.note) == (started, "bob", "")
    assert later.set_at > earlier.set_at


def test_a_new_override_has_its_own_end():
    enqueue_in([TWO])
    override_limit(TWO.name, max_running=1, duration="1h")
    override_limit(TWO.name, max_running=0)

    let_an_hour_pass()

    assert claim_all() == []
    assert LaneCall.objects.count() == 1


def test_a_reset_keeps_other_overrides():
    _, released = enqueue_in([ONE, TWO])
    for group in (ONE, TWO):
        override_limit(group.name, max_running=0)

    reset_limit(TWO.name)
    enqueue_in([ONE])

    assert claim_all() == [released]
    assert overrides.active(connection, [TWO.name]) == []


def test_a_pause_is_not_checked_again_for_jobs_that_stay_admitted():
    chosen, _ = enqueue_in([TWO, ONE])
    Job.objects.get(pk=chosen).start_anyway()
    admit()

    override_limit(TWO.name, max_running=0)
    admit()

    assert not LaneCall.objects.filter(rank=OVERRIDE_RANK).exists()


def test_only_unfinished_jobs_count_as_members():
    enqueue_in([TWO])
    run_next()

    override_limit(TWO.name, max_running=1)

    assert [each.job_id for each in overrides.active(connection)] == [None]


@pytest.mark.parametrize("lock", ["job", "group"])
def test_a_pause_takes_effect_after_a_lock_is_released(lock):
    [job_id] = enqueue_in([TWO])
    admit()
    override_limit(TWO.name, max_running=0)
    with actor() as other, locked(*[job_id] if lock == "job" else []):
        if lock == "group":
            key = "hashtextextended(%s, 'django_pgqueue_job'::regclass::oid::bigint)"
            sql(other, f"SELECT pg_advisory_lock({key})", [TWO.name])
        admit()

    let_an_hour_pass()

    assert claim_all() == []


def test_an_open_transaction_neither_changes_nor_stalls_the_group():
    ids = enqueue_in([TWO] * 3)
    override_limit(TWO.name, max_running=1, duration="1h")
    assert claim_all() == ids[:1]
    let_an_hour_pass()

    with actor() as other, other.transaction():
        overrides.store(other, TWO.name, 0, None, None, {})

        assert claim_all() == ids[1:2]


def test_an_override_is_rolled_back_with_its_transaction():
    ids = enqueue_in([TWO])

    with transaction.atomic():
        override_limit(TWO.name, max_running=0)
        transaction.set_rollback(True)

    assert claim_all() == ids


def test_of_two_concurrent_calls_the_later_stays():
    ids = enqueue_in([TWO] * 9)

    while_committing(lambda: override_limit(TWO.name, max_running=7), lambda: override_limit(TWO.name, max_running=4))

    assert (len(list_overrides()), claim_all()) == (1, ids[:4])


def test_a_paused_order_keeps_its_sequence_but_its_retry_continues():
    first, second, third = enqueue_in([ORDER] * 3)
    running = claim_one()
    override_limit(ORDER.name, max_running=0)
    finish_job(running.claim, Retried, 0, ERROR)
    [urgent] = enqueue_in([ORDER], priority=5)
    assert (run_next(), claim_all()) == (first, [])

    reset_limit(ORDER.name)

    assert [run_next() for _ in range(3)] == [urgent, second, third]


def test_a_job_that_is_started_anyway_runs_in_a_paused_group():
    _, chosen = enqueue_in([TWO] * 2)
    Job.objects.get(pk=chosen).start_anyway()

    override_limit(TWO.name, max_running=0)

    assert claim_all() == [chosen]


def test_only_a_paused_group_is_never_stalled():
    enqueue_in([ONE, TWO])
    Job.objects.update(available_at=ago(HOUR))
    override_limit(ONE.name, max_running=3)
    override_limit(TWO.name, max_running=0)

    assert [group.name for group in blocked_jobs.stalled_groups(connection, 60)[0]] == [ONE.name]


def test_the_rate_is_kept_when_a_deploy_changes_the_period():
    override_limit(RATE.name, rate="4/m")

    ids = enqueue_in([RATE._replace(rate=100, seconds=30.0)] * 9)

    assert claim_all() == ids[:2]


def test_an_override_survives_an_empty_group_maintenance_and_a_restore(tmp_path):
    override_limit(TWO.name, max_running=1, note="plan")
    enqueue_in([TWO])
    run_next()
    admit()
    Job.objects.all().prune(0)
    for scan in repair.SCANS:
        scan(connection, None, 100)
    call_command("dumpdata", "django_pgqueue", output=(dump := str(tmp_path / "dump.json")), verbosity=0)
    LaneCall.objects.all().delete()
    call_command("loaddata", dump, verbosity=0)

    ids = enqueue_in([TWO] * 2)

    assert claim_all() == ids[:1]
    assert [(each.note, each.until) for each in list_overrides()] == [("plan", None)]


# ---- Children that have seen no checks for a while


@pytest.mark.parametrize("limit", [0, 1])
@pytest.mark.parametrize("was", ["not started", "busy", "drained"])
def test_a_child_obeys_an_override_from_its_next_claim(make_driver, was, limit):
    driver = make_driver()
    if was != "not started":
        enqueue_in([None] * 4)
        driver.run_until(lambda: len(driver.claims_in_flight) == 4)
    if was == "drained":
        driver.claim_table.set_vitals(drain_requested_at=1.0)
        driver.finish_all()
        driver.run_once()
    ids, plain = enqueue_in([WIDE] * 9), enqueue()
    admit()

    override_limit(WIDE.name, max_running=limit)
    driver.clock.now += 2
    driver.claim_table.set_vitals(drain_requested_at=0.0)
    driver.finish_all()
    driver.run_until(lambda: driver.claimer.is_idle or len(driver.claims_in_flight) == 4)

    assert driver.ids_in_flight == {*ids[:limit], plain}


def test_a_child_obeys_a_pause_whose_check_a_sibling_has_just_taken(make_driver):
    enqueue_in([TWO] * 2)
    admit()
    override_limit(TWO.name, max_running=0)
    driver, plain = make_driver(), enqueue()

    with actor() as sibling, sibling.transaction():
        sql(sibling, admission.TAKE_SQL, {"since": 0, "limit": 9})

        assert driver.run_until(lambda: driver.ids_in_flight) == {plain}


def test_a_child_obeys_a_pause_in_the_middle_of_a_backlog_of_checks(make_driver, monkeypatch):
    monkeypatch.setattr(admission, "CHECK_BATCH_SIZE", 1)
    paused, others = enqueue_in([TWO] * 2), distinct(10)
    admit()
    enqueue_in(others[:5])
    override_limit(TWO.name, max_running=0)
    enqueue_in(others[5:])
    driver = make_driver()

    assert driver.run_until(lambda: driver.ids_in_flight).isdisjoint(paused)


def test_jobs_are_revoked_early_only_while_a_change_of_limits_is_due():
    enqueue_in([TWO] * 5)
    override_limit(TWO.name, max_running=4, duration="1h")
    admit()
    enqueue_in([TWO])
    assert not admission.revoke_overridden(connection)

    let_an_hour_pass()

    assert admission.revoke_overridden(connection)
    assert set(Job.objects.values_list("status", flat=True)) == {"blocked"}


def test_a_child_looks_for_overrides_only_after_a_second_without_a_scan(make_driver, monkeypatch):
    looks = []
    monkeypatch.setattr(admission, "revoke_overridden", lambda connection, since: looks.append(since))
    driver = make_driver()

    for seconds, count in [(0, 1), (0, 1), (1, 1), (1, 1), (1, 1), (2, 2), (0, 2)]:
        driver.clock.now += seconds
        driver.wake()
        driver.run_once()

        assert len(looks) == count


@pytest.mark.system
def test_starts_are_found_by_group_and_by_job_if_statistics_show_only_an_override():
    def count(function, index):
        return run_sql(f"SELECT pg_stat_get_xact_{function}('pgqueue_lanecall_{index}'::regclass)")[0][0]

    override_limit("limit:large", rate="50/h")
    admit()
    run_sql("VACUUM FULL ANALYZE django_pgqueue_lanecall")
    groups = [RATE._replace(name=f"limit:{number}") for number in range(150)]
    with transaction.atomic():
        run_sql(PLANNER_SETTINGS_SQL)
        enqueue_in(groups)
        ids = claim_all()
        enqueue_in(groups[:10])
        scans, entries = count("numscans", "job"), count("tuples_returned", "counted")

        assert len(admit()) == 10
        assert count("numscans", "job") == scans and count("tuples_returned", "counted") < entries + 100

        run_sql(refunds.refund_sql(f"django_pgqueue_job WHERE id = {ids[0]}"))
        assert count("numscans", "job") == scans + 1
