"""A backend's OPTIONS: defaults, valid ranges and error messages."""

from dataclasses import FrozenInstanceError, fields
from datetime import timedelta
from decimal import Decimal

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.tasks import task_backends

from django_pgqueue.core.backoff import default_delay
from django_pgqueue.core.conf import Options, Reuse, problems, shared_notify_mode
from django_pgqueue.models import Job
from tests.support.app.tasks import nothing
from tests.support.helpers import backend, name_of


async def asynchronous(error, task_result):
    return 1


def test_without_options_the_defaults_apply():
    assert Options.parse("default", {}) == Options(
        database=None,
        max_attempts=5,
        backoff=None,
        lease_seconds=60,
        poll_seconds=1,
        retention_seconds=7 * 24 * 3600,
        notify="asleep",
    )


def test_every_option_can_be_set():
    options = Options.parse(
        "default",
        {
            "DATABASE": "other",
            "MAX_ATTEMPTS": 1,
            "BACKOFF": timedelta(minutes=1),
            "LEASE_SECONDS": 2.5,
            "POLL_SECONDS": 0.2,
            "RETENTION_SECONDS": 0,
            "NOTIFY": "never",
        },
    )

    assert options == Options("other", 1, timedelta(minutes=1), 2.5, 0.2, 0, "never")


def test_options_are_immutable():
    with pytest.raises(FrozenInstanceError):
        Options().max_attempts = 7


@pytest.mark.parametrize(
    ("path", "rule"),
    [
        ("django_pgqueue.core.backoff.default_delay", default_delay),
        ("django_pgqueue.core.backoff.LONGEST_DELAY_SECONDS", 3600.0),
    ],
)
def test_the_backoff_may_be_a_dotted_path(path, rule):
    assert Options.parse("default", {"BACKOFF": path}).backoff == rule


VALID = [
    ("DATABASE", None),
    ("BACKOFF", None),
    ("BACKOFF", 0),
    ("LEASE_SECONDS", 1),
    ("LEASE_SECONDS", 86_400),
    ("POLL_SECONDS", 0.01),
    ("POLL_SECONDS", 3_600),
    ("RETENTION_SECONDS", None),
    ("RETENTION_SECONDS", 0.5),
    ("NOTIFY", "always"),
    ("MAX_ATTEMPTS", 2**31 - 2),
]


@pytest.mark.parametrize(("name", "value"), VALID)
def test_boundary_values_are_valid(name, value):
    assert problems({name: value}) == []


NOT_A_NUMBER = ["sixty", True, None, float("nan"), float("inf"), -1, timedelta(-1), Decimal(-5), [5], 10**400]

INVALID = [
    *[("DATABASE", value) for value in (5, b"other", ["other"])],
    *[("MAX_ATTEMPTS", value) for value in (0, 1.5, 2**31, *NOT_A_NUMBER)],
    *[("LEASE_SECONDS", value) for value in (0, 0.5, 86_401, *NOT_A_NUMBER)],
    *[("POLL_SECONDS", value) for value in (0, 0.001, 3_601, *NOT_A_NUMBER)],
    *[("RETENTION_SECONDS", value) for value in NOT_A_NUMBER if value is not None],
    *[("MAX_JSON_BYTES", value) for value in (0, "1000", "65M", "much", None)],
    *[("MIDDLEWARE", value) for value in ("shop.Tenant", [object], None)],
    *[("UNMASKED_NAMES", value) for value in ("author_id", [1], None)],
    *[("CAPTURE_LOG_LINES", value) for value in (-1, 10_001, True)],
    *[("REUSE_CONNECTIONS", value) for value in ("maybe", 2, None)],
    *[("NOTIFY", value) for value in ("sometimes", None, True, False, 1, ["never"], {"never"})],
    *[("BACKOFF", value) for value in (-1, timedelta(-1), True, float("nan"), [-15], b"15", asynchronous)],
    *[("BACKOFF", path) for path in ("soon", "-15")],
    *[("BACKOFF", path) for path in ("nowhere.rule", "json.nothing", "json.__name__", f"{__name__}.INVALID")],
]


@pytest.mark.parametrize(("name", "value"), INVALID, ids=name_of)
def test_invalid_value_error_names_option_and_value(name, value):
    [message] = problems({name: value})

    assert message.startswith(f"'{name}' ")
    assert repr(value)[:80] in message
    assert message.endswith(".")


def test_backoff_module_that_fails_to_import_is_reported(tmp_path, monkeypatch):
    (tmp_path / "broken_rules.py").write_text("1 / 0")
    monkeypatch.syspath_prepend(tmp_path)

    [message] = problems({"BACKOFF": "broken_rules.rule"})

    assert message == "'BACKOFF' names 'broken_rules.rule', which cannot be imported: division by zero."


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [
        ("LEASE_SECOND", "LEASE_SECONDS"),
        ("max_attempts", "MAX_ATTEMPTS"),
        ("MAX_ATTEMPT", "MAX_ATTEMPTS"),
        ("RETENTION", "RETENTION_SECONDS"),
        ("database", "DATABASE"),
        ("BACK_OFF", "BACKOFF"),
    ],
)
def test_misspelled_option_gets_a_suggestion(name, suggestion):
    assert problems({name: 5}) == [f"Unknown option '{name}'. Did you mean '{suggestion}'?"]


@pytest.mark.parametrize("name", ["CONCURRENCY", "x", "", 5, None])
def test_unknown_option_error_lists_all_options(name):
    assert problems({name: 5}) == [
        f"Unknown option {name!r}. "
        "The options are DATABASE, MAX_ATTEMPTS, BACKOFF, LEASE_SECONDS, POLL_SECONDS, RETENTION_SECONDS, NOTIFY, "
        "BROKER_URL, BROKER_PASSWORD, BROKER_EXCHANGE, MESSAGE_QUEUE, REUSE_CONNECTIONS, "
        "MAX_JSON_BYTES, MIDDLEWARE, CAPTURE_LOG_LINES, UNMASKED_NAMES, RUN_SCHEDULES, TIMEOUT."
    ]


@pytest.mark.parametrize("options", [None, [], "MAX_ATTEMPTS", 5])
def test_options_must_be_a_dictionary(options):
    assert problems(options) == [f"The options must be a dictionary, not {options!r}."]


@pytest.mark.parametrize("command", [["pgqueue", "list"], ["pgqueue_health"], ["runworker"]], ids=" ".join)
@pytest.mark.parametrize("alias", ["default", "reports"])
def test_commands_report_invalid_options_of_any_backend(settings, command, alias):
    settings.TASKS = {"default": backend("default"), "reports": backend("reports"), alias: backend(alias, BACKOF=5)}

    with pytest.raises(CommandError, match=rf"TASKS\['{alias}'\]\['OPTIONS'\]: .* Did you mean 'BACKOFF'"):
        call_command(*command)


def test_all_errors_are_reported_together(settings):
    settings.TASKS = {"default": backend(MAX_ATTEMPTS=0, LEASE_SECOND=5, POLL_SECONDS="2h")}

    with pytest.raises(ImproperlyConfigured) as raised:
        task_backends["default"].settings  # noqa: B018

    assert str(raised.value) == (
        "TASKS['default']['OPTIONS']: 'MAX_ATTEMPTS' must be an integer from 1 to 2147483646, not 0. "
        "Unknown option 'LEASE_SECOND'. Did you mean 'LEASE_SECONDS'? "
        "'POLL_SECONDS' must be from 0.01 to 3600 seconds, not '2h'."
    )


@pytest.mark.parametrize(
    ("name", "given", "parsed"),
    [
        ("MAX_ATTEMPTS", "30", 30),
        ("BACKOFF", "1.5", 1.5),
        ("BACKOFF", "5m", 300),
        ("LEASE_SECONDS", timedelta(minutes=2), 120),
        ("POLL_SECONDS", "500ms", 0.5),
        ("RETENTION_SECONDS", "1w", 604_800),
        ("RETENTION_SECONDS", "None", None),
        ("NOTIFY", "NEVER", "never"),
        ("REUSE_CONNECTIONS", "False", Reuse.NEVER),
        ("REUSE_CONNECTIONS", " Always", Reuse.ALWAYS),
        ("REUSE_CONNECTIONS", "persistent", Reuse.PERSISTENT),
        ("MAX_JSON_BYTES", "4M", 4 * 1024 * 1024),
        ("MIDDLEWARE", ["shop.Tenant"], ("shop.Tenant",)),
        ("CAPTURE_LOG_LINES", "50", 50),
    ],
)
def test_options_accept_ordinary_spellings(name, given, parsed):
    assert getattr(Options.parse("default", {name: given}), name.lower()) == parsed


def test_empty_environment_variable_selects_the_default_unless_it_is_a_value():
    options = Options.parse("default", {field.name.upper(): "" for field in fields(Options)})

    assert options == Options(broker_exchange="", broker_password="")


def test_notify_never_is_shared_in_any_spelling(settings):
    settings.TASKS = {"default": backend(NOTIFY="Never")}

    assert shared_notify_mode() == "never"


def test_queues_inside_options_is_named():
    assert problems({"QUEUES": ["a"]}) == ["'QUEUES' belongs beside 'BACKEND', not in 'OPTIONS'."]


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("options", "attempts", "backoff"),
    [({}, 1, 300), ({"MAX_ATTEMPTS": 3, "BACKOFF": None}, 3, None), ({"MAX_ATTEMPTS": ""}, 1, 300)],
)
def test_retry_options_beside_backend_apply_unless_options_has_them(settings, options, attempts, backoff):
    settings.TASKS = {"default": backend(**options) | {"MAX_ATTEMPTS": 1, "BACKOFF": "5m"}}

    nothing.enqueue()

    assert Job.objects.get().max_attempts == attempts
    assert Options.parse("default", task_backends["default"].options).backoff == backoff  # as workers read it
