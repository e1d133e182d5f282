"""``doctor`` finds a backend that can't be built, and a server that doesn't answer, without contacting one."""

from datetime import timedelta

import pytest
from django.core import mail
from django.core.checks import run_checks
from django.core.mail.backends.smtp import EmailBackend
from django.db import connection
from django.test.utils import override_settings
from django.utils import timezone

from django_pgqueue.models import Job, JobAttempt
from django_pgqueue.monitoring.doctor import examine
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import OVERVIEW, text_of
from tests.support.app import mail_tasks
from tests.support.helpers import run_sql
from tests.support.servers.smtp import HANG

from .helpers import ADA, APP, SMTP, mail_jobs, mail_settings, queued

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("smtp")]


def findings(code):
    messages = run_checks(tags=["pgqueue_doctor"], include_deployment_checks=True)
    return [each.msg for each in messages if each.id == f"django_pgqueue_mail.{code}"]


class PerTenant(EmailBackend):
    def __init__(self, **options):
        super().__init__(port=connection.tenant.smtp_port, **options)


class WithoutHost(EmailBackend):
    """Outside a tenant, it gives Django's backend options that it refuses."""

    def __init__(self, **options):
        super().__init__(**options | {"host": None, "use_tls": True, "use_ssl": True})


class TestBackends:
    def test_working_ones_pass_and_are_not_contacted(self, smtp):
        assert [each for each in examine("default") if "mail" in each.kind or each.kind == "failed_check"] == []
        assert smtp.sessions == 0

    def test_one_that_cannot_be_built_fails_doctor_but_no_check_of_a_build(self, smtp, pgqueue):
        with override_settings(**mail_settings(smtp.port, use_tls=True, use_ssl=True)):
            output = pgqueue("doctor", code=1)
            messages = run_checks(include_deployment_checks=True)

        assert "because its backend raises" in output and "use_ssl" in output.lower()
        assert [each for each in messages if each.id.startswith("django_pgqueue_mail")] == []

    @pytest.mark.parametrize("backend", ["PerTenant", "WithoutHost"])
    def test_one_that_needs_a_tenant_is_only_mentioned(self, smtp, backend):
        with override_settings(**mail_settings(smtp.port, f"{__name__}.{backend}")):
            severities = {each.kind: each.severity for each in examine("default") if "_mail." in each.kind}

        assert severities == {"django_pgqueue_mail.I001": "info"}

    @pytest.mark.mailers
    @pytest.mark.parametrize(
        ("aliases", "text"),
        [
            ({"bulk": queued(deliver_with="news"), "news": {"BACKEND": SMTP}}, "'news', because"),
            ({"bulk": queued(priority="low")}, "'bulk', because its backend raises InvalidTask"),
        ],
    )
    def test_every_alias_that_the_app_uses_is_built(self, settings, aliases, text):
        settings.MAILERS = settings.MAILERS | aliases | {"unused": {"BACKEND": SMTP}}

        [finding] = findings("E004")

        assert text in finding

    @pytest.mark.mailers
    @pytest.mark.parametrize("options", [{"host": "localhost"}, {"deliver_with": "missing"}])
    def test_a_cause_that_another_check_names_is_not_repeated(self, settings, options):
        settings.MAILERS = settings.MAILERS | {"bulk": queued(**options)}

        assert findings("E004") == []


def ago(seconds):
    return timezone.now() - timedelta(seconds=seconds)


def new_job(**options):
    mail.send_mail("Hello", "Hello", None, [ADA], **options)
    return mail_jobs().last()


def timed_out(seconds_ago, after=30, job=None, **changes):
    """Record a timeout of a new message."""
    ended_at = ago(seconds_ago)
    values = {"outcome": "error", "error_class": "builtins.TimeoutError", "attempt": 1, "claim_version": 1} | changes
    times = {"started_at": ended_at - timedelta(seconds=after), "ended_at": ended_at}
    JobAttempt.objects.create(job=job or new_job(), counted=True, **values, **times)


def sent(seconds_ago, **options):
    mail_jobs().filter(pk=new_job(**options).pk).update(status="done", finished_at=ago(seconds_ago))


class TestSilentServer:
    def test_five_minutes_of_timeouts_fail_doctor_until_a_message_is_sent(self, pgqueue):
        sent(400)
        timed_out(280)
        timed_out(20)
        assert findings("W001") == []

        timed_out(5)
        assert "have timed out for at least 305 seconds" in pgqueue("doctor", code=1)

        sent(0)
        assert findings("W001") == []

    def test_the_overview_reports_it_like_doctor_unless_it_is_silenced(self, viewer, settings):
        timed_out(0, after=600)

        page = text_of(viewer.get(OVERVIEW))
        kinds = [each.kind for each in examine("default")]

        assert "have timed out for at least 600 seconds" in page
        assert kinds.count("django_pgqueue_mail.W001") == 1
        settings.SILENCED_SYSTEM_CHECKS = ["django_pgqueue_mail.W001"]
        assert "have timed out" not in text_of(viewer.get(OVERVIEW))

    def test_only_the_newest_sent_messages_are_read(self, monkeypatch):
        monkeypatch.setattr(f"{APP}.doctor.SEARCHED_DONE_JOBS", 2)
        timed_out(10, after=600)
        sent(0)
        sent(900)
        assert findings("W001") == []

        sent(900)

        assert len(findings("W001")) == 1

    def test_it_finds_the_attempts_that_a_worker_records(self, smtp, monkeypatch):
        monkeypatch.setattr(f"{APP}.smtp.TIMEOUT_SECONDS", 0.05)
        smtp.replies[ADA] = HANG
        for _ in range(2):
            new_job()
        run_jobs()

        JobAttempt.objects.filter(job=mail_jobs().first()).update(started_at=ago(400), ended_at=ago(370))

        assert len(findings("W001")) == 1

    @pytest.mark.parametrize("changes", [{}, {"outcome": "timeout", "error_class": "TaskTimeout"}])
    def test_one_long_wait_for_a_confirmation_is_enough(self, changes):
        timed_out(0, after=600, **changes)

        assert len(findings("W001")) == 1

    @pytest.mark.parametrize(("seconds_ago", "number"), [(8, 0), (10, 1)])
    def test_short_timeouts_are_reported_sooner(self, seconds_ago, number):
        timed_out(seconds_ago, after=1)
        timed_out(0, after=3)

        assert len(findings("W001")) == number

    def test_a_short_outage_passes_however_many_slots_it_hits(self):
        for seconds_ago in [60] * 16 + [30, 0]:
            timed_out(seconds_ago)

        assert findings("W001") == []

    def test_timeouts_between_sent_messages_pass(self):
        timed_out(2_000)
        sent(1_000)
        timed_out(0)

        assert findings("W001") == []

    def test_messages_that_are_deferred_or_no_longer_waiting_pass_as_do_old_timeouts_and_other_tasks(self):
        timed_out(0, after=600)
        mail_jobs().cancel()
        timed_out(0, after=600, error_class="django_pgqueue.exceptions.Retry")
        timed_out(3_700, after=600)
        timed_out(0, after=600, job=Job.objects.get(pk=mail_tasks.send_nothing.enqueue().job_id))

        assert findings("W001") == []

    @pytest.mark.mailers
    def test_another_accounts_mail_does_not_hide_it(self, settings):
        settings.MAILERS = settings.MAILERS | {"bulk": queued(deliver_with="news"), "news": settings.MAILERS["smtp"]}
        timed_out(10, after=600, job=new_job(using="bulk"))
        sent(0)

        [finding] = findings("W001")
        assert "of 'news'" in finding

        sent(0, using="bulk")
        assert findings("W001") == []

    def test_a_role_that_cannot_read_the_attempts_passes(self):
        timed_out(0, after=600)
        run_sql("CREATE ROLE pgqueue_only_enqueues; SET LOCAL ROLE pgqueue_only_enqueues")

        assert findings("W001") == []
        run_sql("RESET ROLE")

    def test_only_the_jobs_database_is_read(self):
        timed_out(0, after=600)

        messages = run_checks(tags=["pgqueue_doctor"], include_deployment_checks=True, databases=[])

        assert [each for each in messages if "_mail." in each.id] == []
