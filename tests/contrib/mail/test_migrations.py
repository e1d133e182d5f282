"""The app's tables and its trigger."""

from functools import partial

import pytest
from django.core import mail
from django.core.management import call_command

from django_pgqueue.contrib.mail import deliveries
from django_pgqueue.testing import run_jobs
from tests.support.helpers import run_sql

from .helpers import (
    ADA,
    APP,
    MIGRATIONS,
    apply_migrations,
    mail_jobs,
    readers,
    send_mass_mail,
    stored_messages,
    unapply_migrations,
)

pytestmark = pytest.mark.django_db


@pytest.mark.system
@pytest.mark.versions
@pytest.mark.django_db(databases=["default", "other"])
def test_the_migrations_match_the_models():
    call_command("makemigrations", "django_pgqueue_mail", check=True, dry_run=True, verbosity=0)


def test_only_roles_that_write_jobs_get_privileges_on_messages():
    run_sql("CREATE ROLE mail_reader; GRANT SELECT ON django_pgqueue_job TO mail_reader")
    run_sql("CREATE ROLE mail_app; GRANT SELECT, INSERT, UPDATE, DELETE ON django_pgqueue_job TO mail_app")

    unapply_migrations()
    apply_migrations()

    def privileges(role):
        query = "SELECT privilege_type FROM information_schema.table_privileges WHERE grantee = %s AND table_name ~ %s"
        return sorted(name for (name,) in run_sql(query, [role, "_mail_"]))

    assert privileges("mail_reader") == []
    assert privileges("mail_app") == sorted(["SELECT", "INSERT", "UPDATE", "DELETE"] * 2)


def test_they_run_again_after_a_tool_for_tests_has_dropped_the_tables(smtp):
    run_sql("DROP TABLE django_pgqueue_mail_delivery, django_pgqueue_mail_message CASCADE")

    apply_migrations()

    mail.send_mail("Hello", "Hello", None, [ADA])
    run_jobs(raise_errors=True)
    assert (smtp.recipients, stored_messages()) == ([ADA], 0)


def test_the_triggers_plan_changes_in_both_directions_without_locking_a_table():
    def settings():
        return run_sql("SELECT proconfig FROM pg_proc WHERE proname = 'pgqueue_mail_delete_message'")[0][0]

    unapply_migrations(MIGRATIONS[1:])
    assert settings() is None
    apply_migrations(MIGRATIONS[1:])

    assert settings() == ["enable_seqscan=off"]
    locks = "SELECT mode FROM pg_locks WHERE pid = pg_backend_pid() AND relation::regclass::text ~ 'pgqueue'"
    assert set(run_sql(locks)) <= {("AccessShareLock",)}


@pytest.mark.django_db(transaction=True)
@pytest.mark.system
@pytest.mark.versions
class TestTablesThatWereAnalyzedWhenEmpty:
    @pytest.fixture(autouse=True)
    def _analyzed(self, smtp, monkeypatch):
        monkeypatch.setattr(f"{APP}.queueing._discard_plans", lambda database: None)  # A worker has its own session.
        for table in ("django_pgqueue_mail_delivery", "django_pgqueue_mail_message"):
            run_sql(f"ALTER TABLE {table} SET (autovacuum_enabled = false)")
            run_sql(f"VACUUM ANALYZE {table}")

    def rows_scanned_by(self, delete):
        """Queue a mailing, and return how many of its rows are scanned to *delete* one delivery."""

        def total():
            run_sql("SELECT pg_stat_force_next_flush()")
            return run_sql("SELECT sum(seq_tup_read) FROM pg_stat_user_tables WHERE relname ~ '_mail_'")[0][0]

        send_mass_mail(readers(1_000))
        job_id, before = mail_jobs().last().pk, total()
        delete(job_id)
        scanned = total() - before
        assert stored_messages() == 999
        return scanned

    def test_the_trigger_reads_no_other_deliveries(self):
        sql = "DELETE FROM django_pgqueue_mail_delivery WHERE job_id = %s"

        assert self.rows_scanned_by(lambda job_id: run_sql(sql, [job_id])) == 0

    def test_nor_does_a_session_that_has_sent_single_messages_before(self):
        record_sent = partial(deliveries.record_sent, "default", keeps_message=False)
        for _ in range(10):
            send_mass_mail([ADA])
            record_sent(mail_jobs().last().pk)

        assert self.rows_scanned_by(record_sent) == 0


def test_sending_leaves_the_planner_of_a_tests_transaction_alone(smtp):
    send_mass_mail([ADA])

    deliveries.record_sent("default", mail_jobs().get().pk, keeps_message=False)

    assert (run_sql("SHOW enable_seqscan"), stored_messages()) == ([("on",)], 0)
