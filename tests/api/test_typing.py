"""
In strict mode, type checkers reject the lines of the samples that are marked as errors, and no others.

typing_features.py uses every feature correctly, and typing_sample.py has the mistakes that checkers must notice.
"""

import inspect
import json
import re
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from typing import get_args, get_origin

import pytest
from django.contrib.admin import ModelAdmin

from django_pgqueue import JobResult, Task
from tests.support.repository.documents import DOCS, ROOT

SAMPLES = sorted(Path(__file__).parent.glob("typing_*.py"))
EXPECTED = {
    (sample.name, number)
    for sample in SAMPLES
    for number, line in enumerate(sample.read_text().splitlines(), 1)
    if line.endswith("# error")
}
PYRIGHT = "pyright@latest"  # Microsoft's own package, from npm


def output_of(*command):
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600)
    assert ended.returncode == 1, ended.stdout + ended.stderr  # which means that errors were found
    return ended.stdout


@pytest.mark.typing
@pytest.mark.parametrize("config", ["pyproject.toml", ""], ids=["with Django's plugin", "without"])
def test_mypy(config, tmp_path):
    options = ["--strict", f"--config-file={config}", f"--cache-dir={tmp_path}", "--follow-imports=silent"]

    output = output_of(sys.executable, "-m", "mypy", *options, *SAMPLES)

    assert {(name, int(line)) for name, line in re.findall(r"(\w+\.py):(\d+): error", output)} == EXPECTED, output


@pytest.mark.typing
def test_pyright(tmp_path):
    config = {"typeCheckingMode": "strict", "extraPaths": [str(ROOT)]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(config))
    (tmp_path / "public_names.py").write_text("\n".join(uses_of_public_names()))
    for sample in SAMPLES:
        shutil.copy(sample, tmp_path)

    output = output_of("npx", "--yes", PYRIGHT, "--outputjson", "--project", tmp_path, "--pythonpath", sys.executable)

    errors = [
        ((Path(each["file"]).name, each["range"]["start"]["line"] + 1), each["message"])
        for each in json.loads(output)["generalDiagnostics"]
        if each["severity"] == "error"
    ]
    unexpected = "\n".join(f"{place}: {message}" for place, message in errors if place not in EXPECTED)
    assert {place for place, _ in errors} == EXPECTED, unexpected


def uses_of_public_names():
    """Yield code that mentions each documented name and member. Strict pyright reports a bare ``Task`` in any."""
    reference = "".join((DOCS / "reference" / name).read_text() for name in ("api.md", "models.md"))
    documented = set(re.findall(r"\w+", " ".join(re.findall(r"`[^`\n]+`", reference))))
    section, seen = reference.partition("## Tasks")[0], set()
    for path in re.findall(r"(?m)^\| `(django_pgqueue[\w.]*)` \|", section):
        module = import_module(path)
        for name in getattr(module, "__all__", vars(module)):
            value = getattr(module, name)
            if name not in documented - seen or not is_ours(value):
                continue
            seen.add(name)
            yield f"from {path} import {name}"
            yield f"print({name})"
            if inspect.isclass(value) and not issubclass(value, ModelAdmin):  # Its methods are private.
                members = set(members_of(value)) & documented
                yield f"def use_{name}(value: {'JobQuerySet[Job]' if name == 'JobQuerySet' else name}) -> None:"
                yield f"    print({', '.join(f'value.{each}' for each in sorted(members))})"


def members_of(owner):
    """Yield the fields and methods of *owner*, except relations, which only mypy's plugin knows."""
    yield from getattr(owner, "__dataclass_fields__", ())
    for base in filter(is_ours, owner.__mro__):
        for name, member in vars(base).items():
            if name != "objects" and not type(member).__module__.endswith("related_descriptors"):
                yield name


def is_ours(value):
    return (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__.startswith("django_pgqueue")


def test_annotations_can_be_evaluated():
    assert (get_origin(Task[[int], str]), get_args(JobResult[str])) == (Task, (str,))
