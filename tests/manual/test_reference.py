"""The documentation's code blocks work, and its reference matches the code. ``make docs`` checks the links."""

import ast
import importlib
import inspect
import re
import tomllib
from dataclasses import fields
from pathlib import Path

import pytest
from django.apps import apps
from django.contrib import admin
from django.core.management import BaseCommand, get_commands, load_command_class
from django.db import connection
from django.tasks import TaskResult

import django_pgqueue
from django_pgqueue import JobResult, aonce, once, publish
from django_pgqueue.core.conf import Options
from django_pgqueue.core.states import AttemptOutcome, Status
from django_pgqueue.management.commands.runworker import CONCURRENCY
from django_pgqueue.models import Job, JobAttempt, JobQuerySet, Schedule
from django_pgqueue.problems.kinds import Kind
from django_pgqueue.schedules import schedule
from django_pgqueue.tasks import Context, Task, task
from django_pgqueue.testing import run_jobs
from django_pgqueue.worker.supervisor import supervisor
from tests.support.projects.project import follow_quickstart
from tests.support.repository.documents import (
    DOCS,
    DOCUMENTS,
    ROOT,
    Block,
    all_blocks,
    code,
    column,
    names,
    section,
    table,
)
from tests.support.repository.imports import LAYERS

PACKAGE = Path(django_pgqueue.__file__).parent
REFERENCE = DOCS / "reference"
API = REFERENCE / "api.md"
COMMANDS = sorted(name for name, app in get_commands().items() if app == "django_pgqueue")
SHARED_FLAGS = {action.dest for action in BaseCommand().create_parser("", "")._actions}


def ids(block: Block) -> str:
    return block.place


# ---- code blocks


@pytest.mark.parametrize("block", all_blocks("python"), ids=ids)
def test_python_blocks_parse_and_import_existing_names(block):
    tree = ast.parse(block.text)

    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module and node.module.partition(".")[0] == "django_pgqueue":
            module = importlib.import_module(node.module)
            assert [alias.name for alias in node.names if not hasattr(module, alias.name)] == []
        elif isinstance(node, ast.Import):
            for alias in node.names:
                if alias.name.partition(".")[0] == "django_pgqueue":
                    importlib.import_module(alias.name)


@pytest.mark.django_db
@pytest.mark.parametrize("block", [each for each in all_blocks("sql") if "COMMIT;" not in each.text], ids=ids)
def test_sql_blocks_run(block):
    """A block that commits has a test of its own, which cleans up after it."""
    with connection.cursor() as cursor:
        cursor.execute(block.text)


# ---- the reference


def public_methods(cls: type) -> set[str]:
    return {name for name, value in vars(cls).items() if inspect.isfunction(value) and not name.startswith("_")}


def shown(value: object) -> str:
    return f'"{value}"' if isinstance(value, str) else f"{value:g}" if isinstance(value, float) else str(value)


def keyword_defaults(function) -> dict[str, str]:
    parameters = inspect.signature(function).parameters.values()
    return {each.name: shown(each.default) for each in parameters if each.kind == inspect.Parameter.KEYWORD_ONLY}


def documented_defaults(rows: dict[str, list[str]]) -> dict[str, str]:
    return {name: code(cells[1])[0] for name, cells in rows.items()}


def test_backend_options_and_defaults():
    rows = column(REFERENCE / "settings.md", "Options", "Option")

    assert documented_defaults(rows) == {
        field.name.upper(): f"{field.default:.0f}"
        if isinstance(field.default, float)
        else str(getattr(field.default, "value", field.default))
        for field in fields(Options)
    }


@pytest.mark.parametrize(
    ("title", "head", "function"),
    [
        ("Tasks", "`@task(...)`", task),
        ("Schedules", "`@schedule(...)`", schedule),
        ("Effects", "`once(...)`", once),
        ("Effects", "`once(...)`", aonce),
        ("Messages", "`publish(...)`", publish),
    ],
)
def test_keyword_arguments_and_defaults(title, head, function):
    assert documented_defaults(column(API, title, head)) == keyword_defaults(function)


def test_arguments_of_using():
    assert set(column(API, "Tasks", "`.using(...)`")) == set(keyword_defaults(Task.using))


def test_task_methods():
    inherited = {"get_result", "aget_result"}

    assert set(column(API, "Tasks", "Method")) == public_methods(Task) | inherited


def test_context_attributes():
    properties = {name for name, value in vars(Context).items() if isinstance(value, property)}
    attributes = {"attempt", "task_result", "metadata"}

    assert set(column(API, "Context", "Attribute")) == attributes | properties | public_methods(Context)


def test_job_result_additions():
    additions = {name for name in set(dir(JobResult)) - set(dir(TaskResult)) if not name.startswith("_")}

    assert set(column(API, "JobResult", "Addition")) == additions


def test_exceptions():
    bases = {"Exception", "BaseException", "InvalidTask", "PgQueueError", "Interruption", "Fail", "Snooze"}
    text = "\n".join(path.read_text() for path in PACKAGE.rglob("*.py"))
    classes = re.findall(r"^class (\w+)\((.*)\):", text, re.MULTILINE)
    exceptions = {
        name for name, parents in classes if bases & set(re.findall(r"\w+", parents)) and not name.startswith("_")
    }

    assert {name.rpartition(".")[2] for name in names((REFERENCE / "exceptions.md").read_text())} == exceptions


@pytest.mark.parametrize("name", [name for name in COMMANDS if name != "pgqueue_worker"])
def test_command_flags_and_defaults(name):
    flags = {
        flag: action
        for action in _actions(load_command_class("django_pgqueue", name).create_parser("manage.py", name))
        for flag in action.option_strings
        if flag.startswith("--") and not (action.dest == "health_file" and flag != "--health-file")  # abbreviations
    }
    paragraphs = section(REFERENCE / "commands.md", name).split("\n\n")
    rows = names("\n\n".join(each for each in paragraphs if each.startswith("| Flag |")))

    beside_subcommands = re.findall(
        r"`(--[\w-]+)`", "".join(each for each in paragraphs if each.startswith("| Subcommand"))
    )

    assert {*rows, *beside_subcommands} == set(flags)
    documented = {flag: code(cells[1]) for flag, cells in rows.items()}
    defaults = {flag: action.default for flag, action in flags.items()}
    if name == "runworker":
        defaults["--concurrency"] = CONCURRENCY  # The command must know whether the flag was given.
    assert {flag: documented[flag] for flag in documented if documented[flag]} == {
        flag: [shown(default).strip('"')] for flag, default in defaults.items() if default not in (None, False, [])
    }


def _actions(parser):
    """Yield the actions of *parser* and its subcommands, except those common to all Django commands."""
    for action in parser._actions:
        if isinstance(action.choices, dict):
            for subparser in action.choices.values():
                yield from _actions(subparser)
        elif action.dest not in SHARED_FLAGS:
            yield action


def test_exit_codes():
    codes = {str(value) for name, value in vars(supervisor).items() if name.startswith("EXIT_")}

    codes.add("2")  # argparse uses it for invalid arguments.
    assert set(column(REFERENCE / "commands.md", "runworker", "Exit code")) == codes


def test_job_actions():
    assert set(column(REFERENCE / "models.md", "Actions", "Queryset method")) == public_methods(JobQuerySet)
    assert set(column(REFERENCE / "models.md", "Actions", "Instance method")) == public_methods(Job)


def test_statuses_and_outcomes():
    statuses = column(REFERENCE / "models.md", "Statuses", "Status")

    assert list(statuses) == Status.values
    assert set(column(REFERENCE / "models.md", "Statuses", "Outcome")) == set(AttemptOutcome.values)


def test_system_checks():
    modules = ("checks.py", "execution/connections/pooling_backends.py", "monitoring/declared_schedules.py")
    text = "".join((PACKAGE / name).read_text() for name in modules)

    assert list(names(section(REFERENCE / "checks.md", "System checks"))) == sorted(
        f"django_pgqueue.{number}" for number in set(re.findall(r"(?:{PREFIX}|django_pgqueue)\.([EW]\d+)", text))
    )


def test_permissions():
    models = filter(admin.site.is_registered, apps.get_app_config("django_pgqueue").get_models())

    assert set(column(REFERENCE / "models.md", "Permissions", "Permission")) == {
        f"django_pgqueue.{name}"
        for model in models
        for name in [
            *(f"{action}_{model._meta.model_name}" for action in model._meta.default_permissions),
            *(name for name, _ in model._meta.permissions),
        ]
    }


@pytest.mark.parametrize("model", [Job, JobAttempt])
def test_documented_model_attributes_exist(model):
    attributes = column(REFERENCE / "models.md", "Job attributes", f"`{model.__name__}`")

    assert len(attributes) > 10
    assert [name for name in attributes if not hasattr(model, name)] == []


def test_documented_fields_of_a_schedule_are_editable():
    documented = column(REFERENCE / "models.md", "Schedules", "`Schedule`")

    assert {Schedule._meta.get_field(name).editable for name in documented} == {True}


def test_kinds_of_problems():
    assert set(names(section(REFERENCE / "checks.md", "Problems"))) == set(Kind)


def test_run_jobs_signature():
    documented = ast.parse(code(section(API, "Testing"))[0], mode="eval").body

    assert {keyword.arg: ast.literal_eval(keyword.value) for keyword in documented.keywords} == {
        name: parameter.default for name, parameter in inspect.signature(run_jobs).parameters.items()
    }


def test_pgqueue_subcommands():
    parser = load_command_class("django_pgqueue", "pgqueue").create_parser("manage.py", "pgqueue")
    [subcommands] = [action.choices for action in parser._actions if isinstance(action.choices, dict)]

    assert set(column(REFERENCE / "commands.md", "pgqueue", "Subcommand")) == set(subcommands)


# ---- references to the source


ABOUT_THE_CODE = [path for path in DOCUMENTS if path.parent.name in ("internals", "topics")]
ABOUT_THE_CODE.append(ROOT / "tests" / "chaos" / "README.md")


@pytest.mark.parametrize("path", ABOUT_THE_CODE, ids=lambda path: path.name)
def test_mentioned_files_exist(path):
    files = {name for name in re.findall(r"`(\w[\w./]+(?:\.\w+|/))`", path.read_text()) if "/" in name}

    assert {name for name in files if not (ROOT / name).exists() and not (PACKAGE / name).exists()} == set()


@pytest.mark.parametrize("path", ABOUT_THE_CODE, ids=lambda path: path.name)
def test_mentioned_tests_exist(path):
    known = "\n".join(f"{test.stem}\n{test.read_text()}" for test in (ROOT / "tests").rglob("test_*.py"))

    assert {name for name in re.findall(r"\btest_\w+", path.read_text()) if name not in known} == set()


def test_every_test_folder_matches_a_subpackage_or_is_documented():
    folders = {path.parent.name for path in ROOT.glob("tests/*/*.py")}
    documented = names(section(DOCS / "internals" / "contributing.md", "Finding a test"))

    assert set(documented) == {f"tests/{name}/" for name in folders if not (PACKAGE / name / "__init__.py").exists()}


def test_documented_layers_match_the_import_rules():
    layers = section(DOCS / "internals" / "architecture.md", "Layers")

    assert [tuple(code(cells[0])) for cells in table(layers)] == LAYERS


@pytest.mark.system
def test_documented_log_messages_exist():
    rows = table(section(DOCS / "operations" / "troubleshooting.md", "Log messages"))
    lines = {line for cells in rows for line in code(cells[0])}
    texts = [
        node.value
        for path in PACKAGE.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and "\n" not in node.value
    ]

    assert {line for line in lines if not any(line in text for text in texts)} == set()


def test_every_runtime_dependency_is_documented():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    runtime_extras = extras.keys() - {"demo", "test", "browser", "docs", "lint"}
    requirements = [*project["dependencies"], *(name for extra in runtime_extras for name in extras[extra])]
    packages = {re.match(r"[\w-]+", requirement)[0] for requirement in requirements}
    text = (DOCS / "internals" / "packages.md").read_text()

    assert {name for name in packages if f"`{name}" not in text} == set()


# ---- the tutorial


@pytest.mark.slow
@pytest.mark.django_db
def test_tutorial_runs_as_written(tmp_path):
    follow_quickstart(tmp_path, PYTHONPATH=str(ROOT))


def test_each_guarantee_in_the_readme_has_a_test_with_real_workers():
    section = (ROOT / "README.md").read_text().partition("## Guarantees")[2].partition("\n## ")[0]
    sources = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))

    promised = set(re.findall(r"(?m)^- \*\*(.+?)\.?\*\*", section))

    assert promised == set(re.findall(r'mark\.guarantee\("(.+)"\)', sources))
