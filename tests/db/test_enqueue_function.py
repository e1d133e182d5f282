"""``pgqueue_enqueue()``, which enqueues from SQL."""

import json
from datetime import timedelta
from uuid import uuid4

import psycopg
import pytest
from django.utils import timezone

from django_pgqueue.core import bounds, serialization
from django_pgqueue.db.base import CHANNEL
from django_pgqueue.models import Effect, Job
from django_pgqueue.testing import run_jobs
from tests.support.app import option_tasks as tasks
from tests.support.helpers import InThread, actor, fall_asleep, run_sql, sql, wait_for_waiter, wait_patiently
from tests.support.repository.documents import DOCS, block_with, blocks, code, column
from tests.support.workers.processes import wait_for_status

pytestmark = pytest.mark.django_db

PAGE = DOCS / "howto/sql.md"
PATH = tasks.mirror.module_path


def call(**given):
    """Return the statement and its parameters."""
    given = {"task_path": PATH, **given}
    values = {name: json.dumps(value) if isinstance(value, list | dict) else value for name, value in given.items()}
    return f"SELECT pgqueue_enqueue({', '.join(f'{name} => %({name})s' for name in given)})", values


def enqueue(**given):
    return run_sql(*call(**given))[0][0]


def nested(depth):
    return [nested(depth - 1)] if depth else 0


@pytest.mark.parametrize(
    "options",
    [{}, {"queue_name": "email", "priority": -3, "job_key": "k", "max_attempts": 2, "run_after": "tomorrow"}],
    ids=["defaults", "options"],
)
def test_the_row_is_the_one_that_python_writes(options):
    options = options and {**options, "run_after": timezone.now() + timedelta(1)}

    def pop(job_id):
        ignored = ["id", "created_at", "result_secret", *([] if options else ["available_at"])]
        return run_sql(
            "DELETE FROM django_pgqueue_job AS j WHERE id = %s RETURNING to_jsonb(j) - %s::text[]", [job_id, ignored]
        )

    expected = pop(tasks.mirror.using(**options).enqueue(1, a="é").job_id)

    assert pop(enqueue(args=[1], kwargs={"a": "é"}, **options)) == expected


def test_the_documented_defaults_are_the_real_ones():
    [(signature,)] = run_sql("SELECT pg_get_function_arguments('pgqueue_enqueue'::regproc)")
    real = {each.split()[0]: each.partition(" DEFAULT ")[2].partition("::")[0] for each in signature.split(", ")}

    assert {
        name: "".join(code(cells[1])) for name, cells in column(PAGE, "Enqueue from SQL", "Parameter").items()
    } == real


def test_a_start_in_the_past_is_now_and_the_deepest_arguments_run():
    job_id = enqueue(task_path=tasks.ordered.module_path, args=[nested(serialization.MAX_DEPTH)], run_after="-infinity")

    assert Job.objects.get(pk=job_id).available_at > timezone.now() - timedelta(hours=1)
    assert run_jobs()[0].status == "SUCCESSFUL"


@pytest.mark.parametrize(
    ("name", "values"),
    {
        "task_path": [None, "", "mirror", "a." + "x" * (bounds.MAX_TASK_PATH_LENGTH - 1)],
        "args": [None, {}, "null", ["x" * serialization.MAX_JSON_BYTES], [nested(serialization.MAX_DEPTH + 1)]],
        "kwargs": [None, [], {"a": nested(serialization.MAX_DEPTH + 1)}],
        "queue_name": [None, "", "*", "x" * (bounds.MAX_QUEUE_NAME_LENGTH + 1)],
        "priority": [None, 101, -101],
        "run_after": ["infinity"],
        "job_key": ["", "x" * (bounds.MAX_JOB_KEY_LENGTH + 1)],
        "max_attempts": [None, 0, bounds.MAX_ATTEMPTS_LIMIT + 1],
        "backend": [None, ""],
    }.items(),
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_input_is_named(name, values):
    with actor() as connection:
        for value in values:
            with pytest.raises(psycopg.errors.InvalidParameterValue, match=rf"^pgqueue_enqueue\(\): .*{name}"):
                sql(connection, *call(**{name: value}))


def test_a_live_job_keeps_its_key_unless_it_has_expired():
    holder = tasks.mirror.using(job_key="k", expires="1h").enqueue().job_id
    assert enqueue(job_key="k") == holder

    Job.objects.update(expires_at=timezone.now() - timedelta(1))
    Effect.objects.create(key="payment", status="unknown", held_jobs=[holder], token="t")
    assert enqueue(job_key="k") == holder
    Effect.objects.all().delete()

    assert enqueue(job_key="k") != holder
    assert Job.objects.get(pk=holder).cancel_reason == "expired"


def test_the_function_finds_its_table_without_a_search_path():
    run_sql("SET LOCAL search_path = ''")
    [(job_id,)] = run_sql("SELECT public.pgqueue_enqueue(%s)", [PATH])
    run_sql("RESET search_path")

    assert Job.objects.get().pk == job_id


@pytest.mark.django_db(transaction=True)
class TestTransactions:
    @pytest.fixture
    def role(self):
        name = f"producer_{uuid4().hex}"
        run_sql(f"CREATE ROLE {name}; GRANT USAGE ON SCHEMA public TO {name}")
        yield name
        run_sql("DROP TABLE IF EXISTS payment; DROP FUNCTION IF EXISTS payment_received")
        run_sql(f"DROP OWNED BY {name}; DROP ROLE {name}")

    def test_a_trigger_enqueues_as_an_ordinary_role_and_rolls_back(self, role):
        run_sql(blocks(PAGE, "sql")[1].text)
        run_sql(f"GRANT INSERT ON payment TO {role}")
        with actor() as worker, actor() as producer:
            sql(worker, f"LISTEN {CHANNEL}")
            fall_asleep(worker)
            sql(producer, f"SET ROLE {role}")
            with pytest.raises(psycopg.errors.InsufficientPrivilege, match="django_pgqueue_job"):
                sql(producer, "INSERT INTO payment VALUES (1)")
            run_sql(f"GRANT INSERT, SELECT ON django_pgqueue_job TO {role}")

            with producer.transaction(force_rollback=True):
                sql(producer, "INSERT INTO payment VALUES (2)")
            with producer.transaction():
                sql(producer, "INSERT INTO payment VALUES (3)")
                assert not Job.objects.exists()

            assert [each.payload for each in worker.notifies(timeout=60, stop_after=1)] == ["email"]
        assert list(Job.objects.values_list("kwargs", "queue_name")) == [({"order_id": 3}, "email")]

    def test_a_wrapper_lets_only_its_grantee_enqueue_only_its_task(self, role):
        run_sql(block_with("howto/sql.md", "SECURITY DEFINER").text.replace("TO billing", f"TO {role}"))
        try:
            with actor() as producer:
                sql(producer, f"SET ROLE {role}")
                sql(producer, "SELECT request_receipt(7)")
                with pytest.raises(psycopg.errors.InsufficientPrivilege, match="django_pgqueue_job"):
                    sql(producer, *call())
                run_sql(f"REVOKE EXECUTE ON FUNCTION request_receipt FROM {role}")
                with pytest.raises(psycopg.errors.InsufficientPrivilege, match="request_receipt"):
                    sql(producer, "SELECT request_receipt(8)")
        finally:
            run_sql("DROP FUNCTION request_receipt")

        assert list(Job.objects.values_list("task_path", "kwargs")) == [("shop.tasks.send_receipt", {"order_id": 7})]

    def test_the_job_that_has_the_key_waits_for_the_commit(self):
        with actor() as producer, producer.transaction():
            holder = enqueue(job_key="k")
            Job.objects.update(available_at=timezone.now() + timedelta(1))
            assert sql(producer, *call(job_key="k")) == [(holder,)]

            assert not Job.objects.filter(pk=holder).run_now()

    @pytest.mark.parametrize("commits", [True, False])
    def test_an_open_transaction_decides_who_gets_the_key(self, commits):
        with actor() as first, actor() as second:
            wait_patiently(second)
            with first.transaction(force_rollback=not commits):
                [(earlier,)] = sql(first, *call(job_key="k"))
                later = InThread(lambda: sql(second, *call(job_key="k")))
                wait_for_waiter(first.info.backend_pid)

            assert later.result() == [(Job.objects.get().pk,)]
        assert (Job.objects.get().pk == earlier) is commits

    @pytest.mark.system
    def test_a_worker_warns_once_about_jobs_without_their_key(self, start_worker):
        ids = [enqueue(task_path=tasks.ordered.module_path, args=[number]) for number in range(3)]

        worker = start_worker("--concurrency=1")
        for job_id in ids:
            wait_for_status(job_id, "done")
        worker.stop()

        assert worker.log.count("was enqueued without its order key") == 1
        assert Job.objects.get(pk=ids[0]).lane == "order:account:0"


def test_keyed_calls_read_rows_in_proportion_to_their_number():
    """The function's plans are made while the table is small."""
    calls = "SELECT count(pgqueue_enqueue('app.tasks.total', job_key => %s || n / 2)) FROM generate_series(1, %s) AS n"
    read = """
    SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
     WHERE relname ~ '^(django_pgqueue_job(_pkey)?$|pgqueue_job_)'
    """
    run_sql(calls, ["old", 30])
    run_sql("ANALYZE django_pgqueue_job")
    [(before,)] = run_sql(read)

    run_sql(calls, ["new", 600])

    assert run_sql(read)[0][0] - before < 5 * 600
