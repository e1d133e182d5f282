"""A long action shows its progress, but only in a terminal."""

from io import StringIO

import pytest
from django.core.management import call_command

from django_pgqueue.management.subcommands import base
from django_pgqueue.models import querysets
from tests.support.admin_pages import make_jobs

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
