"""Type checkers reject the lines of typing_sample.py that are marked as errors, and no others."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import get_args, get_origin

import pytest

from django_pgqueue import JobResult, Task
from tests.support.documents import ROOT

SAMPLE = Path(__file__).parent / "typing_sample.py"
EXPECTED = {number for number, line in enumerate(SAMPLE.read_text().splitlines(), 1) if line.endswith("# error")}
PYRIGHT = "pyright@latest"  # Microsoft's own package, from npm


def output_of(*command):
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600)
    assert ended.returncode == 1, ended.stdout + ended.stderr  # which means that errors were found
    return ended.stdout


@pytest.mark.typing
@pytest.mark.parametrize("config", ["pyproject.toml", ""], ids=["with Django's plugin", "without"])
def test_mypy(config, tmp_path):
    # With the project's configuration, mypy can use the cache of `make lint`.
    options = [] if config else [f"--cache-dir={tmp_path}", "--follow-imports=silent"]

    output = output_of(sys.executable, "-m", "mypy", f"--config-file={config}", *options, SAMPLE)

    assert {int(number) for number in re.findall(r"typing_sample\.py:(\d+): error", output)} == EXPECTED, output


@pytest.mark.typing
def test_pyright():
    output = output_of("npx", "--yes", PYRIGHT, "--outputjson", "--pythonpath", sys.executable, SAMPLE)

    errors = [each for each in json.loads(output)["generalDiagnostics"] if each["severity"] == "error"]
    assert {error["range"]["start"]["line"] + 1 for error in errors} == EXPECTED, output


def test_annotations_can_be_evaluated():
    assert (get_origin(Task[[int], str]), get_args(JobResult[str])) == (Task, (str,))
