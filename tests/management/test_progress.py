"""A long action shows its progress, but only in a terminal."""

import errno
from io import StringIO

import pytest
from django.core.management import call_command

from django_pgqueue.management.subcommands import base
from django_pgqueue.models import Job, querysets
from tests.support.jobs import make_jobs

pytestmark = pytest.mark.django_db


class Terminal(StringIO):
    def isatty(self):
        return True


def progress_of(words, stream):
    call_command("pgqueue", *words.split(), "--traceback", stdout=StringIO(), stderr=stream, no_color=True)
    return [line for line in stream.getvalue().splitlines() if line.endswith("so far.")]


@pytest.fixture
def _slow_batches(monkeypatch):
    monkeypatch.setattr(querysets, "BATCH_ROWS", 2)
    monkeypatch.setattr(base, "PROGRESS_SECONDS", 0)


@pytest.mark.usefixtures("_slow_batches")
@pytest.mark.parametrize(
    ("status", "words", "participle"),
    [
        ("failed", "requeue --all", "requeued"),
        ("failed", "requeue --all --spread 1h", "requeued"),
        ("failed", "discard --all", "discarded"),
        ("pending", "reschedule --all --to 1h", "rescheduled"),
        ("pending", "prepare-staging --noinput", "cancelled"),
        ("done", "prune --older-than 0", "deleted"),
    ],
)
def test_only_a_terminal_sees_the_count_after_each_batch(status, words, participle):
    make_jobs(3, status)

    assert progress_of(f"{words} --dry-run", Terminal()) == []
    assert progress_of(words, Terminal()) == [f"2 {participle} so far.", f"3 {participle} so far."]
    make_jobs(3, status)
    assert progress_of(words, StringIO()) == []


def test_lines_are_some_seconds_apart(clock, monkeypatch):
    make_jobs(7)
    change_batch = querysets._change_batch

    def take_a_second(*arguments):
        clock.now += 1
        return change_batch(*arguments)

    monkeypatch.setattr(querysets, "BATCH_ROWS", 1)
    monkeypatch.setattr(querysets, "_change_batch", take_a_second)

    assert progress_of("hold --all", Terminal()) == ["3 held so far.", "6 held so far."]


class ClosingTerminal(StringIO):
    """A terminal that is closed during its first line. It then is no terminal, and writing to it fails."""

    writes = 0

    def isatty(self):
        return not self.writes

    def write(self, text):
        self.writes += 1
        raise OSError(errno.EIO, "Input/output error")


@pytest.mark.usefixtures("_slow_batches")
def test_an_action_finishes_after_its_terminal_is_closed():
    make_jobs(7)
    output, terminal = StringIO(), ClosingTerminal()

    call_command("pgqueue", "cancel", "--all", stdout=output, stderr=terminal)

    assert output.getvalue().startswith("7 cancelled") and not Job.objects.exclude(status="cancelled")
    assert terminal.writes == 1  # Python exits with 120 if it can't flush a later line.
