"""A task's database operations behave the same inside a test's transaction as in a worker's autocommit mode."""

from contextlib import suppress

from django.contrib.auth.models import Group, Permission
from django.db import DatabaseError, IntegrityError, close_old_connections, connection, transaction
from django.db.transaction import TransactionManagementError
from django.tasks import TaskResultStatus
from django.test import TestCase, TransactionTestCase

from django_pgqueue.exceptions import TransactionLeftOpen
from django_pgqueue.testing import arun_jobs, run_jobs
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.helpers import run_sql

SUCCESSFUL, READY = TaskResultStatus.SUCCESSFUL, TaskResultStatus.READY


def mark(note):
    Mark.objects.create(note=note)


class AutocommitTests:
    def run_task(self, action, task=tasks.act):
        """Run a task that saves a mark before and after *action*. Return its result and the stored marks."""

        def act():
            mark("before")
            action()
            mark("after")

        tasks.ACTS["action"] = act
        task.enqueue("action")
        [result] = run_jobs()
        return result, list(Mark.objects.order_by("id").values_list("note", flat=True))

    def assert_succeeds(self, action, *marks, task=tasks.act):
        result, stored = self.run_task(action, task)
        self.assertEqual((result.status, result.errors, stored), (SUCCESSFUL, [], ["before", *marks, "after"]))

    def assert_fails(self, action, error, *marks, task=tasks.act):
        result, stored = self.run_task(action, task)
        self.assertEqual((result.status, stored), (READY, list(marks)))
        self.assertTrue(issubclass(result.errors[0].exception_class, error), result.errors[0].traceback)

    def test_constraint_violation_rolls_back_one_statement(self):
        Group.objects.create(name="only one")

        def action():
            with suppress(IntegrityError):
                Group.objects.create(name="only one")

        self.assert_succeeds(action)

    def test_deferred_constraint_violation_rolls_back_one_statement(self):
        def action():
            with self.assertRaises(IntegrityError):
                Permission.objects.create(content_type_id=0, codename="of nothing")

        self.assert_succeeds(action)

    def test_raw_sql_error_rolls_back_one_statement(self):
        def action():
            with suppress(DatabaseError):
                run_sql("SELECT 1/0")

        self.assert_succeeds(action)

    def test_psycopg_error_rolls_back_one_statement(self):
        def action():
            with suppress(Exception):
                connection.connection.execute("SELECT 1/0")

        self.assert_succeeds(action)

    def test_atomic_block_rolls_back_as_a_whole(self):
        def action():
            with suppress(IntegrityError), transaction.atomic():
                mark("undone")
                Permission.objects.create(content_type_id=0, codename="of nothing")
                mark("not checked before the end of the block")

        self.assert_succeeds(action)

    def test_bulk_create_rolls_back_as_a_whole(self):
        def action():
            with suppress(IntegrityError):
                Group.objects.bulk_create([Group(name="two"), Group(name="two")])
            self.assertFalse(Group.objects.exists())

        self.assert_succeeds(action)

    def test_durable_block_can_contain_nested_blocks(self):
        def action():
            with transaction.atomic(durable=True):
                mark("outer")
                with suppress(ZeroDivisionError), transaction.atomic():
                    mark("inner")
                    raise ZeroDivisionError

        self.assert_succeeds(action, "outer")

    def test_select_for_update_requires_an_atomic_block(self):
        self.assert_fails(lambda: Mark.objects.select_for_update().get(), TransactionManagementError, "before")

    def test_manual_transactions(self):
        def action():
            transaction.set_autocommit(False)
            mark("committed")
            transaction.commit()
            mark("rolled back")
            transaction.rollback()
            transaction.set_autocommit(True)

        self.assert_succeeds(action, "committed")

    def test_closing_the_connection_is_harmless(self):
        def action():
            close_old_connections()
            connection.close()

        self.assert_succeeds(action)

    def test_atomic_task_cannot_continue_after_a_database_error(self):
        def action():
            with suppress(DatabaseError):
                run_sql("SELECT 1/0")

        self.assert_fails(action, DatabaseError, task=tasks.act_atomically)

    def test_atomic_task_commits_after_a_nested_rollback(self):
        def action():
            with suppress(DatabaseError), transaction.atomic():
                run_sql("SELECT 1/0")

        self.assert_succeeds(action, task=tasks.act_atomically)

    def test_open_transaction_fails_the_task(self):
        for task in (tasks.act, tasks.act_atomically):
            with self.subTest(task.name):
                self.assert_fails(
                    lambda: transaction.atomic().__enter__(),
                    TransactionLeftOpen,
                    *(["before"] if task is tasks.act else []),
                    task=task,
                )
                Mark.objects.all().delete()

    def test_open_read_only_transaction_is_allowed(self):
        def action():
            transaction.set_autocommit(False)
            Mark.objects.count()

        tasks.ACTS["action"] = action
        tasks.act.enqueue("action")

        self.assertEqual([result.status for result in run_jobs()], [SUCCESSFUL])


class InTestCase(AutocommitTests, TestCase):
    def test_on_commit_hooks_run_once_and_are_shown_to_the_test(self):
        called = []

        def action():
            transaction.on_commit(lambda: called.append("outside"))
            with transaction.atomic():
                transaction.on_commit(lambda: called.append("inside"))
            with suppress(ZeroDivisionError), transaction.atomic():
                transaction.on_commit(lambda: called.append("undone"))
                raise ZeroDivisionError

        with self.captureOnCommitCallbacks(execute=True) as callbacks:
            self.assert_succeeds(action)

        self.assertEqual((called, len(callbacks)), (["outside", "inside"], 2))

    async def test_in_an_async_test(self):
        await tasks.confirm_order.aenqueue(1)
        await tasks.confirm_order_async.aenqueue(2)

        result = await arun_jobs()

        self.assertEqual([each.status for each in result], [SUCCESSFUL, SUCCESSFUL])
        self.assertEqual(await Mark.objects.acount(), 2)


class InTransactionTestCase(AutocommitTests, TransactionTestCase):
    def test_manual_transaction_of_the_test_stays_open(self):
        transaction.set_autocommit(False)
        try:
            self.assert_succeeds(lambda: None)
        finally:
            transaction.rollback()
            transaction.set_autocommit(True)

        self.assertFalse(Mark.objects.exists())
