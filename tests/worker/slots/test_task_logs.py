"""The lines that a task logs: the filter that names their job, and capturing them for a failed attempt."""

import io
import logging
import logging.config
import subprocess
import sys
import threading

import pytest
from asgiref.sync import sync_to_async

from django_pgqueue.execution.logs import MAX_LOG_BYTES, MAX_LOG_LINE_CHARS, CapturedLog
from django_pgqueue.logs import JobFilter
from django_pgqueue.models import Job, JobAttempt
from django_pgqueue.worker.log_writer import LogWriter
from tests.support.app import tasks
from tests.support.helpers import PATIENCE_SECONDS
from tests.support.repository.documents import DOCS, blocks
from tests.support.workers.slots import ended, submit

logger = logging.getLogger("tests.task_logs")


@pytest.fixture
def output():
    """Write the records of the task's logger, which doesn't propagate, and of the package's."""
    handler = logging.StreamHandler(io.StringIO())
    handler.addFilter(JobFilter())
    handler.setFormatter(logging.Formatter("%(job_label)s%(message)s: %(job_id)s %(task_path)s %(attempt)s"))
    loggers = [logger, logging.getLogger("django_pgqueue")]
    logger.propagate = False
    for each in loggers:
        each.addHandler(handler)
    yield handler.stream
    logger.propagate = True
    for each in loggers:
        each.removeHandler(handler)


def messages(text):
    return [line.rpartition("tests.task_logs: ")[2] for line in text.split("\n")]


def stored_log(job):
    Job.objects.settle([ended(job).outcome])
    return JobAttempt.objects.get(job_id=job.row.id).log


# ---- the filter


@pytest.mark.django_db(transaction=True)
def test_the_filter_names_the_job_in_sync_and_async_code_and_on_the_log_thread(make_slots, output):
    async def log_async():
        logger.warning("async")
        await sync_to_async(logger.warning)("sync call")

    def log_sync():
        logger.warning("sync")
        logging.getLogger("django_pgqueue").warning("deferred")

    slots = make_slots(1)
    with LogWriter().writing(may_wait=lambda: True):
        first = ended(submit(slots, log_async, tasks.act_async)).job
        second = ended(submit(slots, log_sync)).job
    logger.warning("outside")

    assert output.getvalue().splitlines() == [
        *(
            f"[job {job.id} {job.task_path}] {message}: {job.id} {job.task_path} 1"
            for job, message in ((first, "async"), (first, "sync call"), (second, "sync"), (second, "deferred"))
        ),
        "outside: None None None",
    ]


def test_the_filter_keeps_the_attributes_of_the_workers_own_records(output):
    logger.warning("failed", extra={"job_id": 7, "task_path": "shop.tasks.send", "attempt": 2})

    assert output.getvalue() == "failed: 7 shop.tasks.send 2\n"


def test_the_documented_configuration_formats_a_record():
    settings = {}
    exec(blocks(DOCS / "howto" / "logging.md", "python")[0].text, settings)
    configurator = logging.config.DictConfigurator(settings["LOGGING"])
    record = logging.makeLogRecord({"msg": "Started.", "levelname": "INFO"})

    assert configurator.configure_filter(configurator.config["filters"]["job"]).filter(record)
    assert (
        configurator.configure_formatter(configurator.config["formatters"]["plain"])
        .format(record)
        .endswith("INFO Started.")
    )


# ---- capturing


@pytest.mark.django_db(transaction=True)
def test_concurrent_failed_attempts_each_store_their_own_last_lines(make_slots, output):
    in_step = threading.Barrier(2, timeout=PATIENCE_SECONDS)

    def log(name, number):
        in_step.wait()
        logger.warning("%s %d \0\udcff", name, number)

    def fail_sync():
        for number in range(5):
            log("sync", number)
        raise ValueError

    async def fail_async():
        for number in range(5):
            await sync_to_async(log)("async", number)
        logger.warning("in the loop")
        raise ValueError

    slots = make_slots(2, captured_log_lines=2)
    jobs = submit(slots, fail_sync), submit(slots, fail_async, tasks.act_async)

    assert [messages(stored_log(job)) for job in jobs] == [
        [r"sync 3 \x00\udcff", r"sync 4 \x00\udcff"],
        [r"async 4 \x00\udcff", "in the loop"],
    ]


@pytest.mark.django_db(transaction=True)
def test_nothing_is_captured_by_default(make_slots, output):
    assert not stored_log(submit(make_slots(1), lambda: logger.warning("line") or 1 / 0))


def captured(log_something, max_lines=100):
    log = CapturedLog(max_lines)
    with log.capturing():
        log_something()
    logger.warning("afterwards")
    return log.text()


def test_the_log_is_bounded_in_bytes_and_keeps_its_end(output):
    text = captured(lambda: [logger.warning("%d %s", number, "€" * 100_000) for number in range(30)])

    assert len(text.encode()) <= MAX_LOG_BYTES
    assert max(map(len, text.split("\n"))) == MAX_LOG_LINE_CHARS
    assert "tests.task_logs: 29 €" in text
    assert "tests.task_logs: 0 €" not in text


def test_every_line_of_a_message_counts_and_none_looks_like_a_record(output):
    text = captured(lambda: logger.warning("a\nb\nc \x1b[2J"), max_lines=2)

    assert text == "  b\n  c \\x1b[2J"


def test_levels_and_filters_of_the_project_apply(output):
    def redact(record):
        record.args = tuple("***" for _ in record.args)
        return True

    logger.handlers[0].addFilter(redact)

    text = captured(lambda: (logger.debug("below the level"), logger.warning("password %s", "secret")))

    assert messages(text) == ["password ***"]


def test_a_record_that_cannot_be_formatted_is_skipped(output, monkeypatch):
    monkeypatch.setattr(logging, "raiseExceptions", False)

    assert messages(captured(lambda: (logger.warning("%d", "text"), logger.warning("next")))) == ["next"]


LOGS_AT_EXIT = """
import asyncio, logging, sys
from django_pgqueue.execution import logs

class Leftover:
    def __del__(self, log=logging.getLogger("leftover").error):
        log("Still open.")

with logs.CapturedLog(1).capturing():
    asyncio.leftover = Leftover()
sys.kept = asyncio, logging, logs  # Python clears the globals of modules that are still in use, the newest first.
"""


@pytest.mark.system
def test_a_finalizer_can_log_while_the_interpreter_exits():
    run = subprocess.run([sys.executable, "-c", LOGS_AT_EXIT], capture_output=True, text=True, timeout=120)

    assert run.stderr == "Still open.\n"
