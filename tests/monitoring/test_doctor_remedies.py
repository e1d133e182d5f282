"""What ``doctor`` advises after maintenance of the database, and what happens to an operator who follows the advice."""

import pytest
from django.db import ProgrammingError, connection, transaction

from django_pgqueue.db.ddl import schema
from django_pgqueue.models import Job, LaneFloor
from django_pgqueue.models.tables import queue_models
from django_pgqueue.monitoring import doctor
from tests.support.app import tasks
from tests.support.features.limits import admit, finish_job
from tests.support.features.monitoring import findings
from tests.support.helpers import claim_one, run_sql
from tests.support.jobs import enqueue

pytestmark = pytest.mark.django_db(transaction=True)

ordered = tasks.add.using(order_key="document")
replacing = ordered.using(job_key="document", if_exists="replace")


def problems(kind):
    return [problem for problem in doctor.examine("default") if problem.kind == kind]


def follow_advice(kind):
    found = problems(kind)
    assert found
    for problem in found:
        run_sql(problem.remedy.partition(", run ")[2])
    assert not problems(kind)


def run_all():
    """Run the jobs, and return their first arguments."""
    seen = []
    while Job.objects.filter(finished_at=None).exists():
        admit()
        job = claim_one()
        seen.append(Job.objects.get(pk=job.id).args[0])
        finish_job(job.claim)
    return seen


# ---- Sequences


@pytest.mark.system
@pytest.mark.versions
@pytest.mark.parametrize("position", ["1, false", "max(id)"], ids=["not copied", "copied by a generic script"])
@pytest.mark.parametrize("call", ["replaced", "deferred"])
def test_new_jobs_keep_their_order_after_the_sequence_is_repaired(position, call):
    replacing.enqueue(0, 0)
    admit()
    running = claim_one() if call == "deferred" else None
    for version in range(1, 6):
        replacing.enqueue(version, 0)
    run_sql(f"SELECT setval('django_pgqueue_job_id_seq', {position}) FROM django_pgqueue_job")

    follow_advice("sequence")
    ordered.enqueue(6, 0)
    if running:
        finish_job(running.claim)

    assert run_all() == [5, 6]


def test_the_repaired_sequence_is_past_the_cursor_of_a_group_whose_jobs_were_deleted():
    cursor = LaneFloor.objects.create(lane="limit:busy", rank=0, job_id=enqueue() + 100)
    Job.objects.all().delete()

    follow_advice("sequence")

    assert enqueue() > cursor.job_id


def test_repeating_the_repair_does_not_reissue_ids():
    enqueue()
    run_sql("ALTER SEQUENCE django_pgqueue_job_id_seq RESTART")
    statement = findings()["sequence"].remedy.partition(", run ")[2]
    run_sql(statement)
    Job.objects.filter(pk=(deleted := enqueue())).delete()

    run_sql(statement)

    assert enqueue() > deleted


# ---- Statistics


@pytest.fixture
def full_table(monkeypatch):
    monkeypatch.setattr(doctor, "MIN_BLOAT_BYTES", 40_000)
    monkeypatch.setattr(doctor, "MANY_DEAD_ROWS", 100)
    run_sql("TRUNCATE django_pgqueue_job CASCADE")
    tasks.add.enqueue_many([(1, 2)] * 3_000)
    run_sql("REINDEX TABLE django_pgqueue_job")
    vacuum()
    yield
    run_sql("TRUNCATE django_pgqueue_job CASCADE")
    reset_counters()


def vacuum():
    run_sql("SELECT pg_stat_force_next_flush()")
    run_sql("VACUUM (ANALYZE, TRUNCATE false) django_pgqueue_job")


def reset_counters():
    run_sql("SELECT pg_stat_force_next_flush()")
    run_sql("SELECT pg_stat_reset_single_table_counters('django_pgqueue_job'::regclass)")


def about_jobs(kind):
    return [each.text for each in problems(kind) if "pgqueue_job " in each.text or "pgqueue_job_" in each.text]


@pytest.mark.system
@pytest.mark.parametrize("event", ["failover", "pg_upgrade"])
def test_a_full_table_and_its_indexes_are_not_bloated_after_statistics_are_lost(full_table, event):
    reset_counters()
    if event == "pg_upgrade":  # before PostgreSQL 18, it doesn't copy the planner's statistics either
        run_sql(
            "UPDATE pg_class SET relpages = 0, reltuples = -1 WHERE relname ~ 'pgqueue_job' AND relkind IN ('r', 'i')"
        )

    assert about_jobs("bloat") == []


@pytest.mark.system
def test_a_few_dead_rows_are_not_a_majority_after_statistics_are_lost(full_table):
    reset_counters()
    run_sql("UPDATE django_pgqueue_job SET priority = 1 WHERE mod(id, 10) = 0")
    run_sql("SELECT pg_stat_force_next_flush()")

    assert about_jobs("dead_rows") == []


@pytest.mark.system
def test_large_arguments_are_not_bloat(full_table):
    run_sql("TRUNCATE django_pgqueue_job CASCADE")
    [(text,)] = run_sql("SELECT string_agg(md5(n::text), '') FROM generate_series(1, 2000) AS n")
    tasks.add.enqueue_many([(text, "")] * 10)
    vacuum()

    assert about_jobs("bloat") == []


@pytest.mark.system
@pytest.mark.parametrize("is_reset", [False, True])
def test_real_bloat_is_reported_until_the_table_is_rewritten(full_table, is_reset):
    run_sql("TRUNCATE django_pgqueue_job CASCADE")
    with transaction.atomic():  # No other session's snapshot can keep vacuum from removing these rows.
        tasks.add.enqueue_many([(1, 2)] * 3_000)
        transaction.set_rollback(True)
    vacuum()
    if is_reset:
        reset_counters()
    found = about_jobs("bloat")

    run_sql("VACUUM FULL django_pgqueue_job")

    assert any(text.startswith("django_pgqueue_job uses") for text in found)
    assert any(text.startswith("The index pgqueue_job_pending uses") for text in found)
    assert about_jobs("bloat") == []


# ---- Owners

TABLES = [model._meta.db_table for model in queue_models()]
NEW_OWNER = '"pgqueue new owner"'


def give_tables(role, names):
    run_sql("; ".join(f"ALTER TABLE {name} OWNER TO {role}" for name in names))


def give_functions(role):
    for (name,) in run_sql("SELECT oid::regprocedure::text FROM pg_proc WHERE proname ~ '^pgqueue_'"):
        run_sql(f"ALTER FUNCTION {name} OWNER TO {role}")


def views():
    return [name for (name,) in run_sql("SELECT viewname FROM pg_views WHERE viewname ~ '^django_pgqueue_'")]


@pytest.fixture
def old_owner():
    """An ordinary role that owns all of the queue's objects."""
    with transaction.atomic():
        run_sql(f"CREATE ROLE pgqueue_old_owner; CREATE ROLE {NEW_OWNER}; GRANT CREATE ON SCHEMA public TO {NEW_OWNER}")
        give_tables("pgqueue_old_owner", TABLES + views())
        give_functions("pgqueue_old_owner")
        yield "pgqueue_old_owner"
        transaction.set_rollback(True)


def use_queue():
    with transaction.atomic():
        for version in range(2):
            replacing.enqueue(version, 0)
        for view in views():
            run_sql(f"TABLE {view}")
        return run_all()


@pytest.mark.system
@pytest.mark.versions
@pytest.mark.parametrize("forgotten", ["functions", "views", "functions and views", "a table", "the sequence"])
def test_the_queue_works_again_after_an_incomplete_change_of_owner_is_repaired(old_owner, forgotten):
    give_tables(NEW_OWNER, TABLES + views())
    give_functions(NEW_OWNER)
    if "functions" in forgotten:
        give_functions(old_owner)
    if "views" in forgotten:
        give_tables(old_owner, views())
    if forgotten == "a table":
        give_tables(old_owner, ["django_pgqueue_lanecall"])
    if forgotten == "the sequence":
        give_functions(old_owner)
        run_sql(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {old_owner}")
    with pytest.raises(ProgrammingError, match="permission denied"):
        use_queue()

    follow_advice("owner")

    run_sql(f"SET LOCAL ROLE {NEW_OWNER}")
    schema.install(connection)  # as a migration does
    assert use_queue() == [1]


@pytest.mark.parametrize(
    "grant",
    [
        f"GRANT {NEW_OWNER} TO pgqueue_old_owner",
        "GRANT ALL ON ALL TABLES IN SCHEMA public TO pgqueue_old_owner;"
        "GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO pgqueue_old_owner",
    ],
    ids=["membership", "privileges"],
)
def test_another_owner_that_has_access_is_not_reported(old_owner, grant):
    give_tables(NEW_OWNER, TABLES)
    run_sql(grant)

    assert not problems("owner")
    assert use_queue() == [1]
