"""The guides to the admin: working without it, customizing it, and showing harmless names."""

import copy
import shlex
from unittest import mock

import pytest
from django.contrib import admin as django_admin

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST, OVERVIEW, page_of, requeue_selected, shown_ids
from tests.support.jobs import make_job
from tests.support.repository.documents import block_with
from tests.support.repository.examples import shop as shop

pytestmark = pytest.mark.django_db(transaction=True)

TASKS = """
from django_pgqueue import task

@task
def send_receipt(order_id, email):
    return email

@task
def notify(author_id, api_key): ...
"""


def type_commands(pgqueue, page, words):
    return [pgqueue(*shlex.split(line)[3:]) for line in block_with(page, words).text.splitlines()]


class TestCommands:
    given = (("tasks", TASKS),)

    def test_a_dead_letter_is_found_and_repaired_without_the_admin(self, shop, pgqueue):
        path = shop.tasks.send_receipt.module_path
        make_job("failed", id=235, task_path=path, args=[124, "ann@example,com"])
        make_job("failed", id=236, task_path=path, args=[1240, "lee@example.com"])

        listed, shown, _ = type_commands(pgqueue, "operations/admin.md", "pgqueue edit")

        assert "ann@example,com" in listed and "lee@" not in listed and "ann@example,com" in shown
        assert [result.return_value for result in run_jobs()] == ["ann@example.com"]

    def test_a_cancellation_is_undone_by_id(self, shop, pgqueue):
        for job_id in (17, 18, 19):
            make_job("cancelled", id=job_id, task_path=shop.tasks.send_receipt.module_path, args=[1, str(job_id)])

        type_commands(pgqueue, "howto/fix-jobs.md", "requeue 17")

        assert sorted(result.return_value for result in run_jobs()) == ["17", "18"]

    def test_a_harmless_name_is_shown_and_a_secret_is_not(self, shop, pgqueue, settings):
        job_id = str(shop.tasks.notify.enqueue(86420, "hunter22").job_id)
        assert "86420" not in pgqueue("show", job_id)
        names = {"TASKS": copy.deepcopy(settings.TASKS)}

        exec(block_with("howto/secrets.md", "UNMASKED_NAMES").text, names)
        settings.TASKS = names["TASKS"]

        shown = pgqueue("show", job_id)
        assert "86420" in shown and "hunter22" not in shown


class TestSubclasses:
    @pytest.fixture
    def install(self, monkeypatch):
        """The URLs are bound to the registered instance, so that instance gets the class from the page."""

        def install(words):
            with mock.patch.dict(django_admin.site._registry):
                exec(block_with("howto/customize-the-admin.md", words).text, {})
                subclass = type(django_admin.site.get_model_admin(Job))
            monkeypatch.setattr(django_admin.site.get_model_admin(Job), "__class__", subclass)

        return install

    def test_only_a_superuser_sees_payroll_jobs(self, admin, make_staff, install):
        install("def get_queryset")
        payroll, other = make_job(queue_name="payroll"), make_job()
        staff = make_staff("view_job")

        assert shown_ids(staff.get(LIST)) == [other.pk]
        assert staff.get(page_of(payroll)).url == OVERVIEW.removesuffix("django_pgqueue/")
        assert set(shown_ids(admin.get(LIST))) == {payroll.pk, other.pk}

    def test_only_a_superuser_requeues_a_payment(self, admin, make_staff, install):
        install("def has_requeue_permission")
        payment, other = make_job("failed", task_path="shop.tasks.charge_card"), make_job("failed")
        staff = make_staff("view_job", "requeue_job")

        requeue_selected(staff, payment, other)

        assert staff.post(f"{LIST}{payment.pk}/requeue/").status_code == 403
        assert Job.objects.get(status="failed") == payment
        requeue_selected(admin, payment)
        assert not Job.objects.filter(status="failed").exists()


def test_the_pages_are_added_to_another_site():
    names = {}

    exec(block_with("howto/customize-the-admin.md", "staff_site").text, names)

    assert names["staff_site"].is_registered(Job)
