"""Time an admin page, a command or a query."""

import io
import time
from statistics import median

from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models.functions import Now
from django.test import Client
from django.test.utils import CaptureQueriesContext

from django_pgqueue.models import Job

WARM_UPS, REQUESTS = 2, 11
JOB_LIST = "/django_pgqueue/job/"

# Parallel workers report their reads when they exit.
READS_SQL = """
SELECT sum(pg_stat_get_tuples_returned(indexrelid)) + pg_stat_get_tuples_returned(indrelid)
  FROM pg_index
 WHERE indrelid = 'django_pgqueue_job'::regclass
 GROUP BY indrelid
"""


def time_page(url: str) -> dict[str, float]:
    client = _superuser()
    pages, longest = [], []
    for _ in range(WARM_UPS + REQUESTS):
        with CaptureQueriesContext(connection) as statements:
            began = time.perf_counter()
            response = client.get(url)
            pages.append(time.perf_counter() - began)
        assert response.status_code == 200, response
        longest.append(max(float(statement["time"]) for statement in statements))
    return {
        "page_ms": median(pages[WARM_UPS:]) * 1_000,
        "statements": len(statements),
        "longest_ms": max(longest) * 1_000,
    }


def time_request(text: str) -> dict[str, float]:
    """Run a query string of the job list, a management command or a Python expression once, and roll it back."""
    client, output = _superuser(), io.StringIO()
    client.get(JOB_LIST)
    call_command("pgqueue", "list", stdout=output)
    before = _rows_read()
    with transaction.atomic():
        began = time.perf_counter()
        if text.startswith("?"):
            assert client.get(JOB_LIST + text).status_code == 200
        elif text.startswith("pgqueue"):
            call_command(*text.split(), stdout=output, stderr=output)
        else:
            eval(text, {"Job": Job, "Now": Now})
        seconds = time.perf_counter() - began
        transaction.set_rollback(True)
    return {"ms": seconds * 1_000, "rows": _rows_read() - before}


def _superuser() -> Client:
    client = Client()
    client.force_login(User.objects.get_or_create(username="admin", is_staff=True, is_superuser=True)[0])
    return client


def _rows_read() -> int:
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_stat_force_next_flush()")
        cursor.execute(READS_SQL)
        return int(cursor.fetchone()[0])
