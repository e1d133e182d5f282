"""A morning's jobs in a small shop, for browser tests and screenshots."""

from datetime import timedelta
from types import SimpleNamespace

from django.utils import timezone

from django_pgqueue.models import Job, JobAttempt
from tests.support.app import admin_tasks
from tests.support.jobs import build_attempt, build_job

TASKS = {
    f"shop.tasks.{name}": getattr(admin_tasks, name)
    for name in ("send_receipt", "charge_card", "import_orders", "notify_merchant", "log_in", "book")
}
TRACEBACK = """\
Traceback (most recent call last):
  File "/srv/shop/shop/tasks.py", line 12, in send_receipt
    message.send()
  File "/srv/.venv/lib/python3.15/site-packages/django/core/mail/message.py", line 300, in send
    return self.get_connection(fail_silently).send_messages([self])
  File "/usr/lib/python3.15/socket.py", line 839, in create_connection
    sock.connect(sa)
ConnectionRefusedError: [Errno 111] Connection refused
"""
LOG = """\
INFO shop.tasks: Rendering the receipt of order 123
INFO shop.tasks: Attached receipt-123.pdf (48 kB)
WARNING shop.mail: smtp-1 did not answer, trying smtp-2
"""
REFUSED = ("builtins.ConnectionRefusedError", "[Errno 111] Connection refused")
DECLINED = ("shop.payments.Declined", "The card has expired.")
BAD_ADDRESS = ("builtins.ValueError", "Invalid address: ann@example,com")


def make_shop_jobs():
    """Create the jobs, and return those that tests use by name."""
    now = timezone.now()
    jobs, errors = [], []

    def add(name, args, status="done", *, ago, took=0.2, error=None, **columns):
        created = now - timedelta(seconds=ago)
        values = {"created_at": created, "available_at": created, "args": args}
        if status in ("done", "failed", "running") or error:
            values |= {"started_at": created, "claimed_at": created, "claimed_by": "web-1:4711:1", "attempts": 1}
        if status in ("done", "failed", "cancelled"):
            values["finished_at"] = created + timedelta(seconds=took)
        if status == "running":
            values["lease_until"] = now + timedelta(seconds=30)
        if error:
            values |= {"last_error": f"{error[0].rpartition('.')[2]}: {error[1]}", "attempts": 5}
        queue = "email" if name == "send_receipt" else "default"
        jobs.append(build_job(status, task_path=f"shop.tasks.{name}", queue_name=queue, **values | columns))
        errors.append(error)
        return jobs[-1]

    for number in range(12):
        add("send_receipt", [90 + number], "failed", ago=3 * 86_400 - number * 700, error=REFUSED)
    for number in range(3):
        add("charge_card", [70 + number, "4111111111111111"], "failed", ago=2 * 86_400 - number * 9_000, error=DECLINED)
    for number in range(30):
        add("send_receipt", [200 + number], ago=7_000 - number * 190, took=0.1 + number % 7 / 20)
    for number in range(4):
        add("import_orders", [30, number], "pending", ago=900 - number, priority=-10)
    shop = SimpleNamespace(
        secret=add("log_in", ["ann", "hunter2"], "failed", ago=90_000, error=("shop.Denied", "hunter2 is wrong")),
        expired=add("notify_merchant", [29], "cancelled", ago=800, cancel_reason="expired", expires_at=now),
        done=add("charge_card", [123, "4111111111111111"], ago=640, took=1.3, return_value={"charge": "ch_8Fq2"}),
        held=add("import_orders", [32], "held", ago=500, timeout=600),
        dead=add("send_receipt", [124, "ann@example,com"], "failed", ago=420, error=BAD_ADDRESS),
        retrying=add(
            "send_receipt",
            [123, "kim@example.com"],
            "pending",
            ago=300,
            error=REFUSED,
            attempts=3,
            available_at=now + timedelta(minutes=4, seconds=20),
            metadata={"tenant": "acme"},
        ),
        scheduled=add("notify_merchant", [31], "pending", ago=200, available_at=now + timedelta(hours=2)),
        running=add(
            "import_orders", [31], "running", ago=95, progress={"done": 312, "total": 500, "message": "orders.csv"}
        ),
        paid=add("charge_card", [125, "5555555555554444"], ago=40, took=0.9),
        sent=add("send_receipt", [125, "lee@example.com"], ago=35),
        due=add("send_receipt", [126], "pending", ago=3, expires_at=now + timedelta(minutes=10)),
    )
    Job.objects.bulk_create(jobs)
    JobAttempt.objects.bulk_create(
        _attempt(job, number, *error)
        for job, error in zip(jobs, errors, strict=True)
        if error
        for number in range(1, job.attempts + 1)
    )
    return shop


def _attempt(job, number, error_class, message):
    started = job.created_at + timedelta(seconds=4**number / 5)
    is_refused = error_class == REFUSED[0]
    return build_attempt(
        job,
        number,
        attempt=number,
        error_class=error_class,
        fingerprint=error_class[-32:],
        message=message,
        traceback=TRACEBACK if is_refused else f"Traceback (most recent call last):\n{job.last_error}\n",
        log=LOG if is_refused else None,
        started_at=started,
        ended_at=started + timedelta(milliseconds=140),
        worker="web-1:4711:1",
    )
