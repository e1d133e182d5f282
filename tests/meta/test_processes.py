"""Tests for the functions with which the worker tests observe processes."""

import subprocess
from pathlib import Path

import pytest

from tests.support.helpers import wait_until
from tests.support.workers.processes import children_of, is_alive


@pytest.fixture
def process():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        yield process


def test_a_killed_process_is_dead_before_and_after_it_is_reaped(process):
    assert is_alive(process.pid)

    process.kill()
    wait_until(lambda: not is_alive(process.pid))
    process.wait()

    assert not is_alive(process.pid)
    assert children_of(process.pid) == []


@pytest.mark.linux
def test_a_process_may_be_reaped_while_its_state_is_read(process, monkeypatch):
    def reap_and_read(path):
        with path.open() as file:
            process.kill()
            process.wait()
            return file.read()

    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_text", reap_and_read)
        assert not is_alive(process.pid)
