"""What support staff see of a message, and how they stop a mailing."""

import importlib.util
import re
from functools import wraps
from html import unescape

import pytest
from asgiref.sync import async_to_sync
from django.contrib import admin as django_admin
from django.core import mail
from django.core.management import BaseCommand, call_command

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST, page_actions, page_of, run_action, text_of
from tests.support.app import mail_tasks

from .helpers import ADA, APP, BOB, GONE, GREY, mail_jobs, readers, retry_now, send_mass_mail, statuses
from .urls import Counted, send_in_a_loop

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("smtp"), pytest.mark.urls("tests.contrib.mail.urls")]

REFUSAL = f"550 No such user (for {GONE})"


def values_of(key):
    return [job.metadata.get(key) for job in mail_jobs()]


class Command(BaseCommand):
    def handle(self, **options):
        send_in_a_loop(25)
        send_in_a_loop(2)


class TestSenders:
    def test_each_request_has_a_tag_and_names_its_view(self, client):
        lookups = Counted.lookups

        client.get("/invite/2/")
        client.get("/invite/1/")

        first, second, third = values_of("sent_in")
        assert first == second != third
        assert (values_of("sent_from"), Counted.lookups - lookups) == (["invite"] * 3, 2)

    @pytest.mark.django_db(transaction=True)
    @pytest.mark.parametrize(
        ("url", "name"), [("/invite/2/", "invite"), ("/async/2/", "tests.contrib.mail.urls.invite_async")]
    )
    def test_so_it_is_under_asgi(self, async_client, url, name):
        async_to_sync(async_client.get)(url)

        assert (values_of("sent_from"), len(set(values_of("sent_in")) - {None})) == ([name] * 2, 1)

    def test_each_place_in_a_command_has_a_tag(self, pgqueue):
        call_command(Command())
        assert set(values_of("sent_from")) == {"manage.py test_admin"}

        pgqueue("cancel", "--search", f"sent_in={values_of('sent_in')[0]}")

        assert [each == "cancelled" for each in statuses()] == [True] * 25 + [False] * 2

    @pytest.mark.parametrize(
        "decorate", [wraps(BaseCommand.execute), lambda function: function], ids=["wraps", "plain"]
    )
    def test_a_project_may_wrap_every_command_before_the_app_is_imported(self, monkeypatch, decorate):
        execute = BaseCommand.execute
        monkeypatch.setattr(BaseCommand, "execute", decorate(lambda *args, **kwargs: execute(*args, **kwargs)))
        spec = importlib.util.find_spec(f"{APP}.callers")
        spec.loader.exec_module(callers := importlib.util.module_from_spec(spec))
        monkeypatch.setattr(f"{APP}.senders.callers", callers)

        call_command(Command())

        assert (set(values_of("sent_from")), len(set(values_of("sent_in")))) == ({"manage.py test_admin"}, 2)

    def test_a_job_names_its_task(self):
        sender = mail_tasks.send.enqueue(ADA)

        run_jobs(raise_errors=True)

        assert (values_of("sent_by"), values_of("sent_from")) == ([sender.job_id], [mail_tasks.send.module_path])

    def test_other_code_has_neither(self):
        send_in_a_loop(1)

        assert mail_jobs().get().metadata.keys() == {"recipients", "message_id"}


def test_the_list_shows_the_recipient_first(viewer):
    mail_tasks.send_each.enqueue(ADA, BOB)
    run_jobs(raise_errors=True)

    page = unescape(text_of(viewer.get(LIST, {"q": "send_email"})))

    assert re.findall(r">(\w+)=\['(.*?)'", page) == [("recipients", BOB), ("recipients", ADA)]


def test_a_message_has_nothing_to_edit(admin):
    send_mass_mail([GONE, GREY])
    run_jobs()

    failed, waiting = (page_actions(admin, job) for job in mail_jobs())

    assert "requeue" in failed and "cancel" in waiting
    assert not (failed | waiting) & {"edit", "edit_and_requeue"}


class TestRefusedRecipient:
    @pytest.fixture
    def done(self, smtp):
        """A job that has reached two recipients, and left the third to a dead letter."""
        mail.send_mail("Hello", "Hello", None, [ADA, GONE, GREY])
        run_jobs()
        del smtp.replies[GREY]
        retry_now()
        return mail_jobs().get(status="done")

    def test_the_job_names_it_and_links_to_the_dead_letter_until_that_is_discarded(self, done, viewer, pgqueue):
        dead_letter = mail_jobs().get(status="failed")
        link = f'<a href="{page_of(dead_letter)}">{dead_letter.pk}</a>'
        assert link in text_of(viewer.get(page_of(done)))

        dead_letter.discard()

        page = text_of(viewer.get(page_of(done)))
        assert REFUSAL in page and link not in page
        assert REFUSAL in pgqueue("show", str(done.pk))

    def test_a_dead_letter_that_the_user_may_not_open_has_no_link(self, done, viewer, monkeypatch):
        job_admin = django_admin.site.get_model_admin(Job)
        monkeypatch.setattr(job_admin, "get_queryset", lambda request: Job.objects.exclude(status="failed"))

        assert page_of(mail_jobs().get(status="failed")) not in text_of(viewer.get(page_of(done)))

    @pytest.mark.parametrize("value", ["<b>", ["<b>"], [2**63], [True], {"a": 1}, None])
    def test_other_values_in_place_of_the_ids_are_only_shown(self, done, viewer, value):
        mail_jobs().filter(pk=done.pk).update(metadata={"dead_letters": value})

        page = text_of(viewer.get(page_of(done)))

        assert "dead_letters" in page and "<dd><b>" not in page

    def test_every_recipient_still_finds_the_job(self, done):
        found = [mail_jobs().filter(metadata__recipients__contains=[each]).count() for each in (ADA, GREY, GONE)]

        assert found == [1, 1, 2]

    def test_refusals_in_later_attempts_are_added_but_not_passed_on(self, smtp):
        smtp.replies[BOB] = "450 Later"
        mail.send_mail("Hello", "Hello", None, [GONE, BOB, GREY])
        run_jobs()
        smtp.replies[BOB] = "552 Full"

        retry_now()

        first, *dead_letters = mail_jobs()
        assert first.metadata["refused"] == f"{REFUSAL}; 552 Full (for {BOB})"
        assert first.metadata["dead_letters"] == [each.pk for each in dead_letters]
        assert values_of("refused")[1:] == values_of("dead_letters")[1:] == [None, None]

    def test_a_long_list_of_refusals_says_that_it_is_shortened(self, smtp, monkeypatch):
        monkeypatch.setattr(f"{APP}.refusals.MAX_NOTED_CHARS", 50)
        smtp.replies |= dict.fromkeys(readers(5), "550 No")
        mail.send_mail("Hello", "Hello", None, [GREY, *readers(5)])

        run_jobs()

        assert values_of("refused")[0] == "550 No (for reader0@example.com, reader1@exampl..."


def test_a_search_for_a_mailing_cancels_its_pending_and_blocked_messages_and_no_others(operator):
    call_command(Command())
    query = f"?q=sent_in%3D{values_of('sent_in')[0]}"
    assert set(statuses()[:25]) == {"pending", "blocked"}

    assert 'name="action" value="cancel"' in text_of(operator.get(LIST + query))
    run_action(operator, "cancel", mail_jobs().first(), query=query, select_across="1", confirmed="yes")

    assert statuses() == ["cancelled"] * 25 + ["pending"] * 2
