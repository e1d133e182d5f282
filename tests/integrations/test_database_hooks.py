"""The queue's statements on Django's connection work with the project's execute wrappers and database options."""

import io
from contextlib import closing, contextmanager
from unittest import mock

import psycopg
import pytest
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created
from psycopg import IsolationLevel

from django_pgqueue import once
from django_pgqueue.db.base import execute
from django_pgqueue.db.client.connection import Session, disable_django_pools
from django_pgqueue.messaging.consuming import consume_once
from django_pgqueue.models import Effect, Job
from django_pgqueue.testing import run_jobs
from tests.support.app import model_tasks as tasks
from tests.support.app.hook_tasks import pay
from tests.support.app.models import Mark
from tests.support.helpers import configured_alias, database_alias, run_sql, sql

pytestmark = pytest.mark.django_db(transaction=True)


def prepend_statement(execute, statement, parameters, many, context):
    """Like django-pgtrigger's ``ignore()``, which assumes positional parameters."""
    cursor = context["cursor"]
    if cursor.connection.info.transaction_status != psycopg.pq.TransactionStatus.INERROR:
        statement, parameters = f"SELECT set_config('app.user', %s, true); {statement}", ["7", *(parameters or ())]
    result = execute(statement, parameters, many, context)
    while cursor.nextset():
        pass
    return result


def add_comments(execute, statement, parameters, many, context):
    return execute(f"/* before */ {statement} /* after */", parameters, many, context)


class CommentingCursor(psycopg.ClientCursor):
    def execute(self, query, params=None, **options):
        return super().execute(f"/* shop */ {query}", params, **options)


SETUPS = {
    "prepended statement": ([prepend_statement], {}),
    "prepended statement, serializable": ([prepend_statement], {"isolation_level": IsolationLevel.SERIALIZABLE}),
    "comments": ([add_comments], {}),
    "cursor_factory": ([], {"cursor_factory": CommentingCursor}),
    "server_side_binding": ([], {"server_side_binding": True}),
    "prepare_threshold": ([], {"server_side_binding": True, "prepare_threshold": 0}),
    "assume_role": ([], {"assume_role": "pg_database_owner"}),
    "pool": ([], {"pool": {"min_size": 1, "max_size": 1}}),
}


@pytest.fixture(params=SETUPS.values(), ids=SETUPS.keys())
def _project(request):
    wrappers, options = request.param
    if role := options.get("assume_role"):
        run_sql(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    with configured(options, wrappers):
        yield
    if role:
        run_sql(f"REVOKE ALL ON ALL TABLES IN SCHEMA public FROM {role}")


@contextmanager
def configured(options, wrappers=()):
    """Give the default database more *options* and execute *wrappers*, also after its wrapper has been replaced."""

    def install(connection, **signal):
        connection.execute_wrappers += [each for each in wrappers if each not in connection.execute_wrappers]

    original = connections["default"]
    settings = {**original.settings_dict, "OPTIONS": {**original.settings_dict["OPTIONS"], **options}}
    connection_created.connect(install)
    with mock.patch.dict(connections.settings, default=settings):
        del connections["default"]
        try:
            yield
        finally:
            connection_created.disconnect(install)
            connection.close()
            connection.close_pool()
            connections["default"] = original


def command(*words):
    call_command("pgqueue", *words, stdout=io.StringIO(), stderr=io.StringIO())


def statuses():
    return set(Job.objects.values_list("status", flat=True))


@pytest.mark.system
@pytest.mark.usefixtures("_project")
def test_jobs_are_enqueued_changed_and_run():
    with transaction.atomic():
        first = tasks.step.enqueue(1)
        tasks.plain.using(depends_on=first).enqueue(2)
        tasks.limited.enqueue_many([[3], [4]])
        tasks.receipt.enqueue(5)
        tasks.receipt.enqueue(5)
    with consume_once("message", consumer="shop"):
        paid = pay.enqueue()
    assert Job.objects.filter(pk=paid.id).hold()
    assert Job.objects.get(pk=paid.id).unhold()

    command("run", paid.id)
    pay.enqueue()
    run_jobs()

    assert statuses() == {"done"}
    assert [mark.note for mark in Mark.objects.all()] == ["100% paid"] * 2
    assert Effect.objects.count() == 2
    for words in (["list"], ["stats"], ["show", paid.id]):
        command(*words)
    assert Job.objects.prune(0)


@pytest.mark.usefixtures("_project")
def test_jobs_run_inside_a_tests_transaction():
    with transaction.atomic():
        connection.atomic_blocks[-1]._from_testcase = True
        pay.enqueue()

        run_jobs()

        assert statuses() == {"done"}


@pytest.mark.system
@pytest.mark.usefixtures("_project")
def test_admin_pages_load(admin):
    job = tasks.step.enqueue(1)

    for page in ("", "job/", f"job/{job.id}/change/"):
        assert admin.get(f"/admin/django_pgqueue/{page}", follow=True).status_code == 200


def test_wrappers_see_an_enqueue_as_they_see_a_query_of_the_orm():
    def record(execute, statement, parameters, many, context):
        seen.append(type(parameters))
        return execute(statement, parameters, many, context)

    seen = []
    connection.ensure_connection()
    with connection.execute_wrapper(record):
        tasks.plain.enqueue(1)

    assert seen == [list]


@pytest.mark.parametrize("options", [{}, {"prepare_threshold": 0}])
def test_a_statement_with_a_percent_sign_passes_through_a_wrapper_that_adds_parameters(options):
    with configured(options), transaction.atomic():
        with connection.execute_wrapper(prepend_statement):
            execute(connection, "SET LOCAL app.share = '100%'")

        assert run_sql("SELECT current_setting('app.share'), current_setting('app.user')") == [("100%", "7")]


def test_once_records_in_a_second_connection_without_autocommit():
    with configured({"isolation_level": IsolationLevel.SERIALIZABLE}):
        connection.settings_dict["AUTOCOMMIT"] = False

        assert once("key", lambda: 1) == 1

    assert Effect.objects.get().status == "happened"


def test_workers_connect_with_psycopgs_own_options():
    options = {"autocommit": False, "cursor_factory": CommentingCursor, "prepare_threshold": 0}
    with database_alias("custom", **options), closing(Session("custom", "test")) as session, session.single() as ours:
        assert sql(ours, "SELECT 1") == [(1,)]


def test_workers_close_djangos_pool_and_open_no_other():
    with configured({"pool": {"min_size": 1}}):
        run_sql("SELECT 1")
        pool = connection.pool

        disable_django_pools()

        assert (run_sql("SELECT 1"), pool.closed, connection.pool) == ([(1,)], True, None)


def test_workers_close_the_pool_of_a_second_database():
    with configured_alias("second", pool={"min_size": 1}) as second, second.pool as pool:
        disable_django_pools()

        assert (pool.closed, second.pool) == (True, None)
