"""Run the guides' workflows, email backend and tenant limit as written, on real workers, and kill these halfway."""

import email
import email.policy
import json
import os
import socketserver
import threading
from collections import Counter

import pytest

from django_pgqueue.models import Effect, Job
from tests.support.app.models import Mark
from tests.support.documents import DOCS, ROOT, blocks
from tests.support.helpers import PATIENCE_SECONDS, run_sql, wait_until
from tests.support.workers import RECOVERING, barrier, expire_leases, wait_for_mark

pytestmark = [pytest.mark.system, pytest.mark.django_db(transaction=True)]

LINK = "https://shop.example/reset/a-secret-token"

# What the pages leave to the reader. `pause` is where each pattern waits to be killed.
PROJECT = {
    "shop/__init__.py": "",
    "shop/provider.py": """
from django.db import connection
from tests.support.app.models import Mark

def pause():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock_shared(1)")

def record(note):
    Mark.objects.create(note=note)

def create_account(customer_id):
    record(f"account {customer_id}")
    return f"A{customer_id}"

def send_tips(account):
    pause()
    record(f"tips {account}")

def index_folder(folder):
    record(f"indexed {folder}")
    if folder == "/ab":
        pause()
    return [folder + "a", folder + "b"] if len(folder) < 4 else []

def publish_index(root):
    record(f"published {Mark.objects.filter(note__startswith='indexed').count()}")

def export(tenant_id, report_id):
    if tenant_id == "large":
        pause()
    record(f"exported {tenant_id}")
""",
    "shop/models.py": """
class Approval(models.Model):
    answer = models.TextField()
    outcome = models.TextField()

    def save(self, **options):
        from .provider import pause, record

        super().save(**options)
        if self.outcome:
            record(f"approval {self.pk} {self.outcome}")
            pause()
""",
    "shop/tasks.py": f"""
from django.core.mail import EmailMultiAlternatives, send_mail
from django.db import connection, transaction
from django_pgqueue import task
from . import approvals, exports, indexing, models, onboarding

@task
def start():
    with connection.schema_editor() as editor:
        editor.create_model(models.Approval)
        editor.create_model(models.OutgoingEmail)
    onboarding.onboard.enqueue(7)
    answered, _ = approvals.ask(), approvals.ask()
    approvals.receive_answer(answered.pk, "yes")
    approvals.receive_answer(answered.pk, "no")
    indexing.start("/")
    exports.export.enqueue_many([["large", number] for number in range(20)] + [["small", 0]])
    message = EmailMultiAlternatives("Grüße", "{LINK}", to=["ada@example.com"], bcc=["archive@example.com"])
    message.attach_alternative("<p>Hello</p>", "text/html")
    message.attach("large.bin", bytes(range(256)) * 5_000, "application/octet-stream")
    message.attach("note.txt", "naïve", "text/plain")
    message.send()
    with transaction.atomic():
        send_mail("Rolled back", "", None, ["ada@example.com"])
        transaction.set_rollback(True)

@task
def finish():
    approvals.receive_answer(2, "too late")
    send_mail("Undeliverable", "{LINK}", None, ["refused@example.com"])
""",
    "settings.py": """
import os, sys
import django
from tests.settings import *

sys.path.insert(0, os.path.dirname(__file__))  # the example project has a shop too
INSTALLED_APPS += ["shop"]
ADMINS = ["refused-admin@example.com"] if django.VERSION >= (6, 0) else [("Admin", "refused-admin@example.com")]
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {
        "mail": {"class": "django.utils.log.AdminEmailHandler", "level": "ERROR"},
        "console": {"class": "logging.StreamHandler"},
    },
    "root": {"handlers": ["mail", "console"], "level": "INFO"},
}
if django.VERSION >= (6, 1):
    MAILERS["smtp"]["OPTIONS"] |= {"host": "127.0.0.1", "port": int(os.environ["SMTP_PORT"])}
else:
    del MAILERS
    EMAIL_BACKEND, EMAIL_HOST, EMAIL_PORT = "shop.mail.QueueBackend", "127.0.0.1", int(os.environ["SMTP_PORT"])
""",
}


class SmtpSession(socketserver.StreamRequestHandler):
    """Refuses some recipients, and confirms a message only once the server's *may_confirm* is set."""

    def handle(self):
        self.wfile.write(b"220 test\r\n")
        for line in self.rfile:
            command, reply = line[:4].upper(), b"250 ok\r\n"
            if command == b"RCPT":
                self.server.recipients.append(line.partition(b"<")[2].partition(b">")[0].decode())
                reply = b"550 no\r\n" if b"refused" in line else reply
            elif command == b"DATA":
                self.wfile.write(b"354 go on\r\n")
                data = b"".join(iter(lambda: self.rfile.readline() or b".\r\n", b".\r\n"))
                self.server.messages.append(email.message_from_bytes(data, policy=email.policy.default))
                if not self.server.may_confirm.is_set():
                    self.server.may_confirm.wait(10 * PATIENCE_SECONDS)
                    return
            self.wfile.write(reply)


@pytest.fixture
def smtp():
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), SmtpSession) as server:
        server.recipients, server.messages, server.may_confirm = [], [], threading.Event()
        server.daemon_threads = True
        thread = threading.Thread(target=server.serve_forever, args=[0.05])
        thread.start()
        yield server
        server.may_confirm.set()
        server.shutdown()
        thread.join()


@pytest.fixture
def start_shop(tmp_path, smtp, start_worker):
    files = {
        each.file_name: each.text
        for page in ("patterns", "email", "rate-limits", "sql")
        for each in blocks(DOCS / f"howto/{page}.md", "python")
        if each.file_name
    }
    (tmp_path / "shop").mkdir()
    for name in files.keys() | PROJECT.keys():
        (tmp_path / name).write_text(files.get(name, "") + PROJECT.get(name, ""), encoding="utf-8")
    (tmp_path / "settings.py").rename(tmp_path / "pattern_settings.py")
    workers = []

    def start():
        workers.append(
            start_worker(
                "--concurrency=12",
                PYTHONPATH=os.pathsep.join([str(tmp_path), str(ROOT)]),
                DJANGO_SETTINGS_MODULE="pattern_settings",
                SMTP_PORT=str(smtp.server_address[1]),
                **RECOVERING,
            )
        )
        return workers[-1].wait_ready()

    yield start
    for worker in workers:
        worker.kill_all()
    run_sql("DROP TABLE IF EXISTS shop_approval, shop_outgoingemail")


def jobs(name):
    return Job.objects.filter(task_path__endswith=f".{name}")


def count_paused():
    query = "SELECT count(*) FROM pg_locks JOIN pg_database ON oid = database WHERE datname = current_database()"
    return run_sql(f"{query} AND locktype = 'advisory' AND (classid, objid) = (0, 1) AND NOT granted")[0][0]


def test_every_pattern_survives_a_killed_worker(start_shop, smtp):
    with barrier(1):
        worker = start_shop()
        run_sql("SELECT pgqueue_enqueue('shop.tasks.start')")
        wait_until(jobs("onboard").filter(status="pending", snoozes=1, attempts=0).exists, "the sleep to free its slot")
        run_sql("SELECT pgqueue_enqueue('shop.ledger.forward_entry', '[3, 100]')")
        wait_for_mark("exported small")
        # Three days pass.
        Effect.objects.filter(key="onboard:7:pause").update(result=0)
        wait_until(jobs("onboard").run_now)
        wait_until(jobs("decide").filter(args=[2]).run_now)
        # One step, two decisions, one folder and four exports are under way, and a message has not been confirmed.
        wait_until(lambda: count_paused() == 8 and smtp.messages, "every pattern to be halfway")
        assert jobs("export").filter(status="blocked").count() == 16
        worker.kill_all()
    smtp.may_confirm.set()
    expire_leases()

    worker = start_shop()
    wait_until(jobs("decide").filter(args=[1], attempts=0).run_now)
    wait_until(lambda: not Job.objects.exclude(status="done").exists(), "all jobs to succeed")
    run_sql("SELECT pgqueue_enqueue('shop.tasks.finish')")
    wait_until(lambda: "refused-admin@example.com" in smtp.recipients, "the error report")
    assert worker.stop() == 0

    notes = Counter(Mark.objects.values_list("note", flat=True))
    assert [notes.pop(note) for note in list(notes) if note.startswith("indexed")] == [1] * 15
    assert notes == {
        "account 7": 1,
        "tips A7": 1,
        "approval 1 yes": 1,
        "approval 2 timed out": 1,
        "published 15": 1,
        "exported small": 1,
        "exported large": 20,
    }
    assert run_sql("SELECT answer FROM shop_approval ORDER BY id") == [("yes",), ("",)]

    assert jobs("post_entry").get().lane == "order:account:3"

    first, repeated = smtp.messages
    assert (repeated["Subject"], repeated["Message-ID"]) == ("Grüße", first["Message-ID"])
    assert [repeated.get_body([kind]).get_content().strip() for kind in ("plain", "html")] == [LINK, "<p>Hello</p>"]
    large, note = (each.get_content() for each in repeated.iter_attachments())
    assert (large, note.strip()) == (bytes(range(256)) * 5_000, "naïve")
    assert "archive@example.com" in smtp.recipients
    assert sorted(jobs("send_email").values_list("status", flat=True)) == ["done", "failed"]  # none for the report
    assert run_sql("SELECT count(*) FROM shop_outgoingemail") == [(1,)]
    stored = [run_sql(f"SELECT to_jsonb(t)::text FROM django_pgqueue_{table} AS t") for table in ("job", "jobattempt")]
    assert "a-secret-token" not in json.dumps(stored)
