"""Follow every block of docs/howto/email.md in a new project."""

import json
import re
import shlex
import subprocess
from copy import deepcopy

import pytest
from django.core.mail import send_mail
from django.db import connection
from django.test.utils import override_settings

from django_pgqueue import views
from django_pgqueue.db.controls import paused_queues
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST
from tests.support.app import mail_tasks
from tests.support.app.tasks import nothing
from tests.support.helpers import wait_until
from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project, new_database
from tests.support.repository.documents import DOCS, Procedure, blocks, rows, section
from tests.support.servers.smtp import HANG_UP, Session, smtp_server

from .helpers import (
    ADA,
    APP,
    BOB,
    GONE,
    mail_jobs,
    mail_settings,
    priorities,
    readers,
    retry_now,
    send_mass_mail,
    statuses,
)

pytestmark = [pytest.mark.system, pytest.mark.django_db]

GUIDE = DOCS / "howto" / "email.md"
MAILERS, MIGRATE, EMAIL_BACKEND, SUBCLASS, STORED, ORDERS, SHIPPING, TESTS, FIND, *LATER_BLOCKS = blocks(GUIDE)
NEWS, RATE, ALIASES, CANCEL, CANCEL_BATCH, TASKS, DOCTOR, PAUSE, RESUME = LATER_BLOCKS
SETTINGS = """
SECRET_KEY = "unused"
INSTALLED_APPS = ["shop", "django_pgqueue"]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.postgresql", "NAME": {name!r}, "TEST": {{"NAME": {name!r}}}}}}}
TASKS = {{"default": {{"BACKEND": "django_pgqueue.PgQueueBackend"}}}}
"""
ADDRESS = {
    MAILERS: 'MAILERS["smtp"]["OPTIONS"] = {{"host": "127.0.0.1", "port": {port}}}\n',
    EMAIL_BACKEND: 'EMAIL_HOST, EMAIL_PORT = "127.0.0.1", {port}\n',
}
MANAGE = """
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    execute_from_command_line()
"""
SEND = f"""
from django.core.mail import send_mail
from shop import tasks

tasks.start_campaign([{BOB!r}])
send_mail("Reset", "Hello", None, [{ADA!r}])
"""


@pytest.mark.versions
def test_the_guide_works_as_written(tmp_path):
    with new_database("mail") as (name, server), smtp_server() as smtp:
        files = {
            "manage.py": MANAGE,
            "shop/__init__.py": "",
            TASKS.file_name: TASKS.text,
            TESTS.file_name: TESTS.text,
        }
        for module, block in (("settings", MAILERS), ("old_settings", EMAIL_BACKEND)):
            files[f"{module}.py"] = SETTINGS.format(name=name) + block.text + ADDRESS[block].format(port=smtp.port)
        (tmp_path / "shop").mkdir()
        for path, text in files.items():
            (tmp_path / path).write_text(text)
        project = Project(tmp_path, server | {"DJANGO_SETTINGS_MODULE": "settings"})

        project.run("bash", "-c", MIGRATE.text)
        assert "Ran 1 test" in project.run("python", "manage.py", "test", "--keepdb")
        assert smtp.sessions == 0
        project.run("python", "manage.py", "shell", "--settings=old_settings", "-c", SEND)
        project.run("python", "manage.py", "runworker", "--burst", "--concurrency=1")

        assert smtp.recipients == [ADA, BOB]


ORDER = """
from django.db import models


class Order(models.Model):
    email = models.EmailField()
    status = models.TextField()
"""
USE_THE_EXAMPLES = f"""
from unittest import mock

from django.db import transaction
from django_pgqueue.testing import advance_time
from shop import models, news, orders, shipping

with transaction.atomic():
    orders.place_order({BOB!r})
    transaction.set_rollback(True)
orders.place_order({ADA!r})
shipping.ship.enqueue(models.Order.objects.get().pk)
with mock.patch.object(models.Order, "save", side_effect=[OSError, OSError, None]):
    advance_time("10m")
news.send_news({readers(25)!r})
advance_time("1s")
orders.place_order({BOB!r})
advance_time("72s")
"""


def test_the_examples_send_each_message_once_and_an_urgent_one_in_the_next_period(tmp_path):
    with new_database("mail") as (name, server), smtp_server() as smtp:
        settings = SETTINGS.format(name=name) + MAILERS.text + RATE.text + ADDRESS[MAILERS].format(port=smtp.port)
        files = {"manage.py": MANAGE, "settings.py": settings, "shop/__init__.py": "", "shop/models.py": ORDER}
        (tmp_path / "shop").mkdir()
        for path, text in (files | {each.file_name: each.text for each in (ORDERS, SHIPPING, NEWS)}).items():
            (tmp_path / path).write_text(text)
        project = Project(tmp_path, server | {"DJANGO_SETTINGS_MODULE": "settings"})

        project.run("python", "manage.py", "migrate", "--run-syncdb")
        project.run("python", "manage.py", "shell", "-c", USE_THE_EXAMPLES)

        assert smtp.recipients == [ADA, ADA, *readers(2), BOB, readers(3)[2]]
        assert project.run("bash", "-c", FIND.text).count(" done ") == 2


MAIL_SERVER = """
from django.db import models


class MailServer(models.Model):
    host, username, password = models.TextField(), models.TextField(), models.TextField()
    port = models.IntegerField()
    use_tls = models.BooleanField(default=False)
"""
MOVE_THE_SERVER = f"""
from django.core.mail import send_mail
from django_pgqueue.testing import run_jobs
from shop.models import MailServer

send_mail("Hello", "Hello", None, [{ADA!r}])
MailServer.objects.create(host="127.0.0.1", port={{first}})
run_jobs(raise_errors=True)
send_mail("Hello", "Hello", None, [{BOB!r}])
MailServer.objects.update(port={{second}})
run_jobs(raise_errors=True)
"""


@pytest.mark.parametrize(
    "settings",
    [
        MAILERS.text + STORED.text,
        EMAIL_BACKEND.text + 'PGQUEUE_MAIL["DELIVER_WITH"] = "shop.mail.StoredSettingsBackend"',
    ],
    ids=["MAILERS", "EMAIL_BACKEND"],
)
def test_settings_from_the_database_apply_to_mail_that_is_already_queued(tmp_path, settings):
    with new_database("mail") as (name, server), smtp_server() as first, smtp_server() as second:
        files = {"manage.py": MANAGE, "settings.py": SETTINGS.format(name=name) + settings, "shop/__init__.py": ""}
        (tmp_path / "shop").mkdir()
        for path, text in (files | {"shop/models.py": MAIL_SERVER, SUBCLASS.file_name: SUBCLASS.text}).items():
            (tmp_path / path).write_text(text)
        project = Project(tmp_path, server | {"DJANGO_SETTINGS_MODULE": "settings"})

        project.run("python", "manage.py", "migrate", "--run-syncdb")
        project.run("python", "manage.py", "shell", "-c", MOVE_THE_SERVER.format(first=first.port, second=second.port))

        assert (first.recipients, second.recipients) == ([ADA], [BOB])


def test_a_server_that_crashes_before_it_confirms_gets_the_message_again(smtp, monkeypatch):
    Procedure("howto/email.md", "When mail is sent").says("The mail server crashes after it has stored the message")
    receive = Session.receive

    def store_and_crash(session):
        receive(session)
        return HANG_UP

    send_mail("Hello", "Hello", None, [ADA])
    with monkeypatch.context() as crashing:
        crashing.setattr(Session, "receive", store_and_crash)
        run_jobs()
    retry_now()

    assert (smtp.recipients, statuses()) == ([ADA, ADA], ["done"])
    assert len({each.message["Message-ID"] for each in smtp.received}) == 1


def test_one_filter_cancels_one_mailing(smtp, pgqueue):
    smtp.replies["greeting"] = "554 Not now"
    loop, _other = (mail_tasks.send_in_a_loop.enqueue(number) for number in (3, 2))
    run_jobs()
    send_mass_mail(readers(4))
    send_mass_mail(readers(5))

    pgqueue(*shlex.split(CANCEL.text.replace("123", str(loop.job_id)))[3:])
    pgqueue("cancel", "--search", f"mailing={mail_jobs().last().metadata['mailing']}")

    assert [job.status == "cancelled" for job in mail_jobs()] == [True] * 3 + [False] * 6 + [True] * 5


def test_the_commands_name_the_apps_task_beside_one_of_the_project():
    names = re.findall(r"-task (\S+)", GUIDE.read_text())

    assert (len(names), set(names)) == (5, {f"{APP}.tasks.send_email"})


@pytest.mark.prometheus
@pytest.mark.django_db(transaction=True)
def test_autoscaling_asks_for_the_slots_that_a_mailing_can_use(smtp, start, rf, tmp_path):
    recipe = section(DOCS / "operations" / "monitoring.md", "Autoscaling").replace('"email"', '"default"')
    _by_age, by_slots = re.findall(r"query: >(.*?)threshold:", recipe, re.DOTALL)

    def assert_slots(number):
        text = views.metrics(rf.get("/", headers={"Authorization": "Bearer token"}), token="token").text
        samples = (line.rsplit(" ", 1) for line in text.splitlines() if 'queue="default"}' in line)
        test = {
            "input_series": [{"series": series, "values": value} for series, value in samples],
            "promql_expr_test": [{"expr": by_slots, "exp_samples": [{"labels": "{}", "value": number}]}],
        }
        (tmp_path / "test.yml").write_text(json.dumps({"tests": [test]}))
        subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)

    send_mass_mail(readers(10))
    assert_slots(0)
    mail_jobs().cancel()

    smtp.confirming.clear()
    send_mass_mail(readers(100))
    start("--concurrency=4")
    wait_until(lambda: len(smtp.received) == 4)
    assert_slots(20)

    paused_queues.pause(connection, "default", "default", "alice")
    assert_slots(0)
    smtp.confirming.set()


def test_one_filter_cancels_the_mail_of_a_batch(smtp):
    smtp.replies["greeting"] = "554 Not now"
    summary = nothing.using(depends_on=mail_tasks.send.enqueue_many([[ADA], [BOB]])).enqueue()
    mail_tasks.send.enqueue(ADA)
    run_jobs()
    exec(CANCEL_BATCH.text, names := {})

    names["cancel_mail_of_batch"](Job.objects.get(pk=summary.job_id))

    assert statuses() == ["cancelled", "cancelled", "pending"]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("step", "reply", "attempts", "error"),
    [
        ("greeting", "421 Down", 10, "SMTPConnectError"),
        ("AUTH", "535 Wrong password", 10, "SMTPAuthenticationError"),
        (".", "550 5.4.5 Daily quota exceeded", 1, "Fail"),
    ],
    ids=["down", "login", "quota"],
)
def test_after_an_outage_everyone_gets_one_copy(smtp, start, pgqueue, admin_client, step, reply, attempts, error):
    def follow(block, code=0, fingerprint=""):
        lines = block.text.replace("FINGERPRINT", fingerprint).splitlines()
        return "".join(pgqueue(*shlex.split(line)[3:], code=code) for line in lines)

    smtp.replies |= {"EHLO": "250-test\r\n250 AUTH PLAIN", "AUTH": "235 OK"}
    failed, retrying, *mailing = everyone = readers(25)
    with override_settings(**mail_settings(smtp.port, username="shop", password="secret")):
        send_mail("Hello", "Hello", None, [GONE])
        run_jobs()
        working, smtp.replies = smtp.replies, smtp.replies | {step: reply}
        send_mail("Hello", "Hello", None, [failed])
        for attempt in range(1, attempts + 1):
            retry_now()
            if attempt == min(3, attempts):
                assert error in follow(DOCTOR, code=1)
        send_mail("Hello", "Hello", None, [retrying])
        run_jobs()
        assert statuses()[1] == "failed"

        follow(PAUSE)
        send_mass_mail(mailing)
        assert start("--burst").wait() == 0  # run_jobs() ignores pauses.
        assert {job.attempts for job in mail_jobs()[3:]} == {0}

        smtp.replies = working
        causes = admin_client.get(f"{LIST}dead-letters/").context["groups"]
        [link] = [each.query for each in causes if reply[4:] in each.message]
        follow(RESUME, fingerprint=re.search(r"fingerprint=([\w-]+)", link)[1])
        run_jobs()

    assert (sorted(smtp.recipients), smtp.asked.count(GONE)) == (sorted(everyone), 1)


def test_a_stored_message_keeps_its_sender(smtp, settings):
    smtp.replies["webmaster@localhost"] = "553 Not your address"
    send_mail("Hello", "Hello", None, [ADA])
    run_jobs()

    settings.DEFAULT_FROM_EMAIL = "shop@example.com"
    mail_jobs().requeue()
    run_jobs()

    assert (statuses(), smtp.received) == (["failed"], [])


@pytest.mark.mailers
def test_an_alias_has_its_own_priority_and_account(smtp, settings):
    names = {"MAILERS": deepcopy(settings.MAILERS)}
    exec(ALIASES.text, names)
    with smtp_server() as second:
        names["MAILERS"]["newsletters"]["OPTIONS"] = {"host": "127.0.0.1", "port": second.port}
        settings.MAILERS = names["MAILERS"]
        send_mail("News", "Hello", None, [BOB], using="bulk")
        send_mail("Reset", "Hello", None, [ADA])

        run_jobs(raise_errors=True)

    assert (priorities(), second.recipients, smtp.recipients) == ([0, 10], [BOB], [ADA])


# For each package: its app and its backend.
OTHER_QUEUES = {
    "django-mailer": ("mailer", "mailer.backend.DbBackend"),
    "django-post_office": ("post_office", "post_office.EmailBackend"),
}
OTHER_SETTINGS = """
INSTALLED_APPS += [{app!r}]
TEMPLATES = [{{"BACKEND": "django.template.backends.django.DjangoTemplates"}}]
EMAIL_BACKEND, EMAIL_HOST, EMAIL_PORT = {backend!r}, "127.0.0.1", {port}
POST_OFFICE = {{"BACKENDS": {{}}}}
{delivering} = "django.core.mail.backends.smtp.EmailBackend"
"""


@pytest.mark.package
@pytest.mark.parametrize("package", OTHER_QUEUES)
def test_leaving_another_queue_loses_no_mail(tmp_path, package):
    [(_, delivering, finishing)] = [row for row in rows(section(GUIDE, "Leave another mail queue")) if package in row]
    app, backend = OTHER_QUEUES[package]
    programs = programs_with(*OTHER_QUEUES)
    with new_database("mail") as (name, server), smtp_server() as smtp:
        project = Project(tmp_path, server | {"DJANGO_SETTINGS_MODULE": "settings"}, programs)
        before = SETTINGS.format(name=name) + OTHER_SETTINGS.format(
            app=app, backend=backend, port=smtp.port, delivering=delivering.strip("`")
        )
        (tmp_path / "shop").mkdir()
        (tmp_path / "manage.py").write_text(MANAGE)

        for settings, recipient in ((before, ADA), (before + EMAIL_BACKEND.text, BOB)):
            (tmp_path / "settings.py").write_text(settings)
            project.run("bash", "-c", MIGRATE.text)
            send = f"from django.core.mail import send_mail; send_mail('Hello', 'Hello', None, [{recipient!r}])"
            project.run("python", "manage.py", "shell", "-c", send)
        for command in re.findall(r"`manage.py (\w+)`", finishing):
            project.run("python", "manage.py", command)
        project.run("python", "manage.py", "runworker", "--burst")

        assert smtp.recipients == [ADA, BOB]
