"""What tasks do to their connection ends the same in a transaction of the test as in autocommit, as in a worker."""

from contextlib import suppress

from django.contrib.auth.models import Group, Permission
from django.db import DatabaseError, IntegrityError, close_old_connections, connection, transaction
from django.db.transaction import TransactionManagementError
from django.test import TestCase, TransactionTestCase

from django_pgqueue.compat import TaskResultStatus
from django_pgqueue.exceptions import TransactionLeftOpen
from django_pgqueue.testing import arun_jobs, run_jobs
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.helpers import here

SUCCESSFUL, READY = TaskResultStatus.SUCCESSFUL, TaskResultStatus.READY


def mark(note):
    Mark.objects.create(note=note)


class Situations:
    def run_task(self, action, task=tasks.act):
        """Return the result of a task that leaves a mark before *action* and one after it, and the marks."""

        def act():
            mark("before")
            action()
            mark("after")

        tasks.ACTS["action"] = act
        task.enqueue("action")
        [ran] = run_jobs()
        return ran, list(Mark.objects.order_by("id").values_list("note", flat=True))

    def must_be_done(self, action, *marks, task=tasks.act):
        ran, left = self.run_task(action, task)
        self.assertEqual((ran.status, ran.errors, left), (SUCCESSFUL, [], ["before", *marks, "after"]))

    def must_fail(self, action, error, *marks, task=tasks.act):
        ran, left = self.run_task(action, task)
        self.assertEqual((ran.status, left), (READY, list(marks)))
        self.assertTrue(issubclass(ran.errors[0].exception_class, error), ran.errors[0].traceback)

    def test_a_constraint_that_is_violated_undoes_one_statement(self):
        Group.objects.create(name="only one")

        def action():
            with suppress(IntegrityError):
                Group.objects.create(name="only one")

        self.must_be_done(action)

    def test_so_does_one_that_is_checked_at_the_commit(self):
        def action():
            with self.assertRaises(IntegrityError):
                Permission.objects.create(content_type_id=0, codename="of nothing")

        self.must_be_done(action)

    def test_so_does_a_statement_without_the_orm(self):
        def action():
            with suppress(DatabaseError):
                here("SELECT 1/0")

        self.must_be_done(action)

    def test_so_does_one_without_django(self):
        def action():
            with suppress(Exception):
                connection.connection.execute("SELECT 1/0")

        self.must_be_done(action)

    def test_a_block_is_undone_as_one(self):
        def action():
            with suppress(IntegrityError), transaction.atomic():
                mark("undone")
                Permission.objects.create(content_type_id=0, codename="of nothing")
                mark("not checked before the end of the block")

        self.must_be_done(action)

    def test_many_rows_are_undone_as_one(self):
        def action():
            with suppress(IntegrityError):
                Group.objects.bulk_create([Group(name="two"), Group(name="two")])
            self.assertFalse(Group.objects.exists())

        self.must_be_done(action)

    def test_a_block_may_be_the_outermost_and_hold_others(self):
        def action():
            with transaction.atomic(durable=True):
                mark("outer")
                with suppress(ZeroDivisionError), transaction.atomic():
                    mark("inner")
                    raise ZeroDivisionError

        self.must_be_done(action, "outer")

    def test_without_a_block_no_row_can_be_locked(self):
        self.must_fail(lambda: Mark.objects.select_for_update().get(), TransactionManagementError, "before")

    def test_transactions_by_hand(self):
        def action():
            transaction.set_autocommit(False)
            mark("committed")
            transaction.commit()
            mark("rolled back")
            transaction.rollback()
            transaction.set_autocommit(True)

        self.must_be_done(action, "committed")

    def test_a_connection_that_is_closed_costs_nothing(self):
        def action():
            close_old_connections()
            connection.close()

        self.must_be_done(action)

    def test_an_atomic_task_cannot_go_on_after_an_error(self):
        def action():
            with suppress(DatabaseError):
                here("SELECT 1/0")

        self.must_fail(action, DatabaseError, task=tasks.act_atomically)

    def test_an_atomic_task_is_done_with_all_that_it_did(self):
        def action():
            with suppress(DatabaseError), transaction.atomic():
                here("SELECT 1/0")

        self.must_be_done(action, task=tasks.act_atomically)

    def test_a_transaction_that_is_left_open_is_an_error_of_the_task(self):
        for task in (tasks.act, tasks.act_atomically):
            with self.subTest(task.name):
                self.must_fail(
                    lambda: transaction.atomic().__enter__(),
                    TransactionLeftOpen,
                    *(["before"] if task is tasks.act else []),
                    task=task,
                )
                Mark.objects.all().delete()

    def test_one_that_was_only_read_in_is_none(self):
        def action():
            transaction.set_autocommit(False)
            Mark.objects.count()

        tasks.ACTS["action"] = action
        tasks.act.enqueue("action")

        self.assertEqual([ran.status for ran in run_jobs()], [SUCCESSFUL])


class InTestCase(Situations, TestCase):
    def test_hooks_of_a_task_are_the_tests_to_run(self):
        called = []

        def action():
            transaction.on_commit(lambda: called.append("outside"))
            with transaction.atomic():
                transaction.on_commit(lambda: called.append("inside"))
            with suppress(ZeroDivisionError), transaction.atomic():
                transaction.on_commit(lambda: called.append("undone"))
                raise ZeroDivisionError

        with self.captureOnCommitCallbacks(execute=True) as callbacks:
            self.must_be_done(action)

        self.assertEqual((called, len(callbacks)), (["outside", "inside"], 2))

    async def test_in_an_async_test(self):
        await tasks.confirm_order.aenqueue(1)
        await tasks.confirm_order_async.aenqueue(2)

        ran = await arun_jobs()

        self.assertEqual([each.status for each in ran], [SUCCESSFUL, SUCCESSFUL])
        self.assertEqual(await Mark.objects.acount(), 2)


class InTransactionTestCase(Situations, TransactionTestCase):
    def test_a_transaction_that_the_test_has_begun_by_hand_stays_open(self):
        transaction.set_autocommit(False)
        try:
            self.must_be_done(lambda: None)
        finally:
            transaction.rollback()
            transaction.set_autocommit(True)

        self.assertFalse(Mark.objects.exists())
