"""The commands accept values as people type them, and say what they could not use."""

import argparse
import json
import re
from datetime import timedelta
from unittest import mock

import pytest
from django.core.management import CommandError, CommandParser, call_command
from django.db import connections

from django_pgqueue.management.commands import runworker
from django_pgqueue.management.subcommands.actions import JOB_ACTIONS
from django_pgqueue.models import Job, Pause
from tests.support.app.tasks import add, echo, nothing
from tests.support.features.monitoring import register_fake_worker
from tests.support.helpers import backend
from tests.support.jobs import make_job
from tests.support.repository.commands import parser_of, subcommand_parsers

pytestmark = pytest.mark.django_db


def held(column):
    return set(Job.objects.filter(status="held").values_list(column, flat=True))


@pytest.fixture
def worker_config(monkeypatch):
    """Return the configuration of the worker that ``runworker`` would start."""
    configs = []
    monkeypatch.setattr(runworker, "_run_in_this_process", configs.append)

    def parse(*flags):
        call_command("runworker", *flags)
        return configs.pop()

    return parse


@pytest.mark.parametrize("flags", [["--queue", "email", "--queue", "slow"], ["--queue", "email, slow"]])
def test_several_queues_are_all_used(pgqueue, flags):
    for name in ("default", "email", "slow"):
        make_job(queue_name=name)

    pgqueue("hold", *flags)

    assert held("queue_name") == {"email", "slow"}


@pytest.mark.parametrize("flags", [["--task", add.module_path, "--task", echo.module_path], ["--task", "add,echo"]])
def test_several_tasks_are_all_used(pgqueue, flags):
    for task in (add, echo, nothing):
        make_job(task_path=task.module_path)

    pgqueue("hold", *flags)

    assert held("task_path") == {add.module_path, echo.module_path}
    assert pgqueue.errors == ""


def test_several_statuses_are_all_used(pgqueue):
    for status in ("done", "failed", "cancelled"):
        make_job(status)

    listed = json.loads(pgqueue("list", "--status", "FAILED", "--status", "Successful", "--json"))
    pruned = pgqueue("prune", "--status", "failed,canceled", "--older-than", "1h30m")

    assert {row["status"] for row in listed} == {"failed", "done"}
    assert pruned == "1 failed job(s) deleted.\n1 cancelled job(s) deleted.\n"
    assert Job.objects.get().status == "done"


def test_keyword_arguments_of_call_command_may_be_strings(pgqueue):
    make_job(queue_name="email")
    make_job()

    pgqueue("hold", queue="email", status="pending")

    assert held("queue_name") == {"email"}


def test_a_queue_with_a_comma_in_its_name_is_not_split(pgqueue, settings):
    settings.TASKS = {"default": backend()}
    for name in ("a", "b", "a,b"):
        make_job(queue_name=name)

    pgqueue("hold", "--queue", "a,b")

    assert held("queue_name") == {"a,b"}


@pytest.mark.parametrize("flag", ["--queue", "--task"])
def test_an_empty_filter_selects_nothing(pgqueue, flag):
    make_job()

    assert pgqueue("cancel", flag, "", "--all").startswith("No jobs were cancelled")
    with pytest.raises(CommandError, match="Specify job IDs"):
        pgqueue("cancel", flag, "")

    assert Job.objects.get().status == "pending"


@pytest.mark.parametrize("flag", ["--status", "--search", "--error", "--fingerprint"])
@pytest.mark.parametrize("others", [[], ["--all"]])
@pytest.mark.parametrize("value", ["", " "])
def test_an_empty_status_or_search_is_refused(pgqueue, flag, value, others):
    make_job()

    with pytest.raises(CommandError, match=f"argument {flag}: the value must"):
        pgqueue("cancel", flag, value, *others)

    assert Job.objects.get().status == "pending"


@pytest.mark.parametrize("declared", [["email"], []])
def test_a_misspelled_queue_is_named_with_the_nearest_one(pgqueue, settings, declared):
    settings.TASKS = {"default": backend(*declared)}
    make_job(queue_name="email")
    make_job("failed", queue_name="removed")

    assert pgqueue("cancel", "--queue", "emial", "--queue", "removed").startswith("No jobs were cancelled")

    assert pgqueue.errors == "Unknown queue 'emial'. Did you mean 'email'?\n"


def test_a_misspelled_task_is_named_with_the_nearest_one(pgqueue):
    pgqueue("list", "--task", "shop.tasks.confirm_ordr")

    assert (
        "Unknown task 'shop.tasks.confirm_ordr'. Did you mean 'tests.support.app.tasks.confirm_order'?"
        in pgqueue.errors
    )


def test_an_ambiguous_task_name_changes_nothing(pgqueue):
    make_job(task_path="shop.tasks.add")

    with pytest.raises(CommandError, match="Several tasks are called 'add'"):
        pgqueue("cancel", "--task", "add")


def test_several_queues_are_paused_and_resumed(pgqueue):
    pgqueue("pause", "email,slow", "--for", "1h30m")

    pauses = {pause.queue_name: pause.until - pause.paused_at for pause in Pause.objects.all()}
    assert {name: round(length / timedelta(minutes=1)) for name, length in pauses.items()} == {"email": 90, "slow": 90}
    assert pgqueue("resume", "email,slow") == "No queue is paused.\n"


def test_hours_may_be_a_duration(pgqueue):
    assert "the last 168 hours" in pgqueue("stats", "--hours", "1w")
    with pytest.raises(CommandError, match="whole hours"):
        pgqueue("stats", "--hours", "90m")


@pytest.mark.parametrize(
    ("declared", "served"), [([], ("a", "b", "a,b")), (["a", "b"], ("a", "b")), (["a", "b", "a,b"], ("a,b",))]
)
def test_worker_serves_a_list_of_queues(worker_config, settings, declared, served):
    settings.TASKS = {"default": backend(*declared)}

    assert worker_config("--queue", "a,b").queues.named == served
    assert worker_config("--exclude-queue", "a,b").queues.excluded == served


def test_worker_accepts_units(worker_config):
    config = worker_config("--grace", "1h30m", "--max-memory", "512M")

    assert (config.grace, config.max_memory) == (5_400, 512)
    assert [worker_config("--max-memory", size).max_memory for size in ("512", "1.5GB")] == [512, 1_536]


def worker_flags_with_values():
    parser = CommandParser()
    runworker.Command().add_arguments(parser)
    return {action.option_strings[0] for action in parser._actions if action.nargs != 0 and action.metavar}


@pytest.mark.parametrize("flag", sorted(worker_flags_with_values()))
def test_empty_values_select_the_defaults_of_a_worker(worker_config, flag):
    assert worker_config(flag, "") == worker_config(f"{flag}=") == worker_config()


@pytest.mark.parametrize(
    ("flags", "value"), [(["--preload"], True), (["--preload=all"], "all"), (["--preload=all", "--preload="], False)]
)
def test_preload_takes_its_last_value(flags, value):
    assert runworker.Command().create_parser("manage.py", "runworker").parse_args(flags).preload == value


NAMING_FLAGS = {"--backend", "--queue", "--exclude-queue", "--health-file"}


@pytest.mark.parametrize(
    "flags",
    [
        *(f"{flag} abc" for flag in sorted(worker_flags_with_values() - NAMING_FLAGS)),
        "--reload --burst",
        "--interval 5",
    ],
)
def test_invalid_arguments_of_a_worker_exit_with_2(flags, monkeypatch, capsys):
    monkeypatch.setattr(runworker.ShutdownSignals, "watch", lambda signals: None)
    monkeypatch.setattr(connections, "close_all", lambda: None)

    with pytest.raises(SystemExit) as raised:
        runworker.Command().run_from_argv(["manage.py", "runworker", *flags.split()])

    assert raised.value.code == 2
    assert flags.split()[0] in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize("name", ["runworker", "pgqueue_worker"])
def test_the_examples_of_a_worker_use_the_name_that_was_typed(name):
    examples = runworker.Command().create_parser("manage.py", name).format_help().partition("examples:")[2]

    assert set(re.findall(r"manage.py (\S+)", examples)) == {name}


def test_reload_shortens_only_the_default_grace_period(worker_config):
    configs = [worker_config(*flags) for flags in ([], ["--reload"], ["--reload", "--grace", "9"])]

    assert [config.grace for config in configs] == [25, 1, 9]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--queue", "default,emial"], "Unknown queue 'emial'. Did you mean 'email'"),
        (["--grace", "2d"], "--grace: the value must be from 0 to 86400 seconds, not '2d'"),
        (["--max-memory", "512K"], "--max-memory: the value must be at least"),
        (["--concurrency", "four"], "must be an integer from 1 to 10000, not 'four'"),
        (["--reload", "--burst"], "cannot be combined"),
    ],
)
def test_worker_names_an_invalid_value(worker_config, flags, message):
    with pytest.raises(CommandError, match=message):
        worker_config(*flags)


@pytest.mark.django_db(transaction=True)
def test_health_check_takes_a_list_of_queues(settings, capsys):
    settings.TASKS = {"default": backend()}
    register_fake_worker("first", named=["a"])

    with pytest.raises(SystemExit):
        call_command("pgqueue_health", "--queue", "a,b", "--max-wait", "5m")
    assert "FAILED  workers" in capsys.readouterr().out

    register_fake_worker("second", named=["b"])
    call_command("pgqueue_health", "--queue", "a,b", "--max-wait", "")
    assert "FAILED" not in capsys.readouterr().out


def parse(line):
    return vars(parser_of("pgqueue").parse_args(line.split()))


@pytest.mark.parametrize("line", ["list {}", "{} list"])
def test_djangos_own_options_may_come_before_or_after_the_subcommand(line):
    options = parse(line.format("--settings shop.settings --pythonpath src --traceback"))

    assert (options["settings"], options["pythonpath"], options["traceback"]) == ("shop.settings", "src", True)
    assert parse("list --skip-checks")["skip_checks"]


@pytest.mark.parametrize("start", ["show", "stack", "run", "effects", "requeue --dependencies-of", *JOB_ACTIONS])
def test_an_id_may_be_written_as_the_admin_shows_it(start):
    line = f"{start} #123 --to 1h" if start == "reschedule" else f"{start} #123"

    assert any(value in (123, [123]) for value in parse(line).values())


def test_each_option_whose_help_says_so_may_be_repeated():
    repeatable = [
        (parser, action)
        for parser in subcommand_parsers().values()
        for action in parser._actions
        if "may be repeated" in (action.help or "")
    ]

    assert len(repeatable) > 30
    assert [(parser.prog, each.dest) for parser, each in repeatable if type(each) is argparse._StoreAction] == []


@pytest.mark.parametrize(
    "line",
    [
        *(f"{name} --limit {2**63}" for name in ("list", "effects")),
        "effects --limit 0",
        "requeue --spread soon",
        *(f"enqueue add {flag}" for flag in ("--priority 101", "--priority -101", "--max-attempts 0")),
    ],
)
def test_a_value_out_of_range_is_refused_with_its_flag(line):
    with pytest.raises(CommandError, match=f"argument {line.split()[-2]}"):
        parse(line)


@pytest.mark.parametrize(
    ("line", "name", "value"),
    [
        ("list", "limit", 20),
        ("list --search a --search b", "search", ["a", "b"]),
        ("enqueue add --priority -100", "priority", -100),
        ("stats --hours 24", "hours", 24),
    ],
)
def test_the_value_of_an_option(line, name, value):
    assert parse(line)[name] == value


def test_a_user_without_a_name_can_change_jobs(pgqueue, monkeypatch):
    monkeypatch.setattr("getpass.getuser", mock.Mock(side_effect=OSError))

    pgqueue("hold", make_job().pk)

    assert Job.objects.get().history_entries[0].by == "unknown"
