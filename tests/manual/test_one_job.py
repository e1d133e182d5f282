"""The page "One job, end to end" names the functions that a real worker calls, in their order and their threads."""

import re
from pathlib import Path

import pytest

from tests.support.app.worker_tasks import leave_mark, mark_and_wait_for
from tests.support.helpers import wait_until
from tests.support.repository.documents import DOCS, section
from tests.support.workers import call_trace
from tests.support.workers.processes import barrier, listener

PAGE = DOCS / "internals" / "one-job.md"
# The sections about a plain job, and how the name of each one's thread begins.
PLAIN_JOB = {
    "Enqueue, in your process": "MainThread",
    "Wake a child, in the supervisor": "pgqueue-listener",
    "Claim, in the control loop": "MainThread",
    "Run, in a slot": "pgqueue-slot",
    "Finalize, in the control loop": "MainThread",
}


def steps(title, thread=""):
    found = re.findall(r"(?m)^\d+\. \*\*`([\w.]+)\(\)`\*\* in `(.+?)`", section(PAGE, title))
    assert len(found) == len(re.findall(r"(?m)^\d+\. ", section(PAGE, title))) > 0
    return [call_trace.Call(function, file, thread) for function, file in found]


def missing(expected, calls):
    """Return the rest of *expected*, from the first that *calls* don't have in that order."""
    rest = list(expected)
    for call in calls:
        if rest and call[:2] == rest[0][:2] and call.thread.startswith(rest[0].thread):
            del rest[0]
    return rest


def trace_plain_job(trace):
    trace.write_text("")
    with call_trace.recording(trace):
        leave_mark.enqueue("plain")
    wait_until(lambda: "CompletionHandler._complete" in trace.read_text(), "the job to be done")
    return call_trace.read(trace)


@pytest.mark.direct("notifications need a direct connection")
@pytest.mark.django_db(transaction=True)
def test_a_worker_calls_the_functions_in_the_order_of_the_page(start_worker, tmp_path):
    plain_job = [step for title, thread in PLAIN_JOB.items() for step in steps(title, thread)]
    late_job = [*steps("If the task times out"), *steps("If the task raises an exception")]
    trace = tmp_path / "calls"
    worker = start_worker(MORE_APPS=call_trace.__name__, CALL_TRACE=str(trace), POLL_SECONDS="600").wait_ready()
    wait_until(listener, "the worker to be idle")

    for _ in range(10):  # A child that has just become idle may find the job before the notification arrives.
        if not (missing_for_plain_job := missing(plain_job, trace_plain_job(trace))):
            break
    trace.write_text("")
    with barrier(7):
        late = mark_and_wait_for.using(timeout=0.1, max_attempts=2).enqueue("late", 7)
        worker.wait_for_log(rf"Job {late.job_id} .* will be retried")

    assert missing_for_plain_job == []
    assert missing(late_job, call_trace.read(trace)) == []


def test_every_function_on_the_page_exists():
    source = "".join(path.read_text() for path in Path(call_trace.PACKAGE).rglob("*.py"))

    names = set(re.findall(r"`(?:\w+\.)?(\w+)\(\)`", PAGE.read_text()))

    assert {name for name in names if f"def {name}(" not in source} == set()
