"""
The options of a backend: ``TASKS[alias]["OPTIONS"]``.

An option is for what web processes and workers must agree on. What may differ between workers is a flag of
``runworker``. No other module reads settings, and this one reads none while it is imported.

To add an option: a field of `Options`, with its meaning in the docstring, and a case in `_problem`.
"""

import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime
from difflib import get_close_matches
from importlib.util import find_spec
from typing import Any, Literal, get_args
from urllib.parse import parse_qsl, urlsplit

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from .backoff import Backoff, is_backoff
from .errors import storable_text

Notify = Literal["asleep", "always", "never"]  # when an enqueue notifies workers

MAX_QUEUE_NAME_LENGTH = 128
MAX_TASK_PATH_LENGTH = 512
MAX_JOB_KEY_LENGTH = 255  # also of the other keys
MAX_LANE_LENGTH = MAX_TASK_PATH_LENGTH + 8  # a task's path or a key, and what kind of key it is
MAX_BROKER_NAME_BYTES = 255  # of an exchange, a topic or a header in AMQP
MAX_ATTEMPTS_LIMIT = 2**31 - 2
# One day inside of Python's calendar, so that these moments exist in every time zone.
MIN_DATETIME, MAX_DATETIME = datetime(1, 1, 2, tzinfo=UTC), datetime(9999, 12, 30, tzinfo=UTC)

# The query parameters with which kombu can connect to an AMQP broker, and a pattern for their values. It passes on most
# values as strings, so a timeout raises TypeError, and "ssl=0" turns TLS on.
AMQP_PARAMETERS = {
    "heartbeat": r"\d+(\.\d+)?",
    "login_method": "AMQPLAIN|EXTERNAL|GSSAPI|PLAIN",
    "insist": ".+",
    "ssl": "(?i:1|true|yes|on)",
    "ssl_cert_reqs": "required|optional|none|CERT_REQUIRED|CERT_OPTIONAL|CERT_NONE",
    **dict.fromkeys(["ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_ciphers", "ssl_server_hostname"], ".+"),
    **dict.fromkeys(["ssl_do_handshake_on_connect", "ssl_suppress_ragged_eofs"], ".+"),
}


@dataclass(frozen=True, slots=True)
class Options:
    """
    One backend's options, checked.

    *database* is the alias that holds the jobs, ``None`` to ask the database router. *backoff* is ``None`` for the
    default rule. *retention_seconds* is how long done jobs are kept, ``None`` for ever; failed and cancelled ones
    stay. *notify* says when an enqueue notifies workers: only if one sleeps, always, or never. Without
    *reuse_connections*, every job opens a new database session.

    The jobs of messages wait in the queue *message_queue*, and send them to *broker_exchange* at *broker_url*.
    *broker_password* replaces that of the URL. Django's error reports hide it because of its name.
    """

    database: str | None = None
    max_attempts: int = 5
    backoff: Backoff | None = None
    lease_seconds: float = 60.0
    poll_seconds: float = 1.0
    retention_seconds: float | None = 7 * 24 * 3600.0
    notify: Notify = "asleep"
    broker_url: str | None = field(default=None, repr=False)  # it may have a password
    broker_password: str | None = field(default=None, repr=False)
    broker_exchange: str = "amq.topic"
    message_queue: str = "messages"
    reuse_connections: bool = True

    @classmethod
    def parse(cls, alias: str, options: Mapping[str, Any]) -> "Options":
        """Return the options of backend *alias*. Raises ``ImproperlyConfigured``, which names every mistake."""
        if mistakes := problems(options):
            raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS']: {' '.join(mistakes)}")
        values = {name.lower(): value for name, value in options.items()}
        if isinstance(values.get("backoff"), str):
            values["backoff"] = import_string(values["backoff"])
        return cls(**values)


def problems(options: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each mistake in *options*."""
    if not isinstance(options, Mapping):
        return [f"The options must be a dictionary, not {options!r}."]
    known = [option.name.upper() for option in fields(Options)]
    found = []
    for name, value in options.items():
        if name not in known:
            close = get_close_matches(str(name).upper(), known, n=1)
            hint = f"Did you mean {close[0]!r}?" if close else f"The options are {', '.join(known)}."
            found.append(f"Unknown option {name!r}. {hint}")
        elif sentence := _problem(name, value):
            found.append(sentence)
    return found


def _problem(name: str, value: Any) -> str | None:
    match name:
        case "DATABASE" if value is not None and (not isinstance(value, str) or not value):
            return f"'DATABASE' must be an alias of DATABASES, not {value!r}."
        case "MAX_ATTEMPTS" if not is_attempt_count(value):
            return f"'MAX_ATTEMPTS' must be a whole number of at least 1, not {value!r}."
        case "BACKOFF":
            return _backoff_problem(value)
        case "LEASE_SECONDS" if not _is_number(value) or not 1 <= value <= 86_400:
            return f"'LEASE_SECONDS' must be a number from 1 to 86400, not {value!r}."
        case "POLL_SECONDS" if not _is_number(value) or not 0.01 <= value <= 3_600:
            return f"'POLL_SECONDS' must be a number from 0.01 to 3600, not {value!r}."
        case "RETENTION_SECONDS" if value is not None and not (_is_number(value) and 0 <= value <= 3_000_000_000):
            return f"'RETENTION_SECONDS' must be a number from 0 to 3000000000, or None to keep jobs, not {value!r}."
        case "NOTIFY" if value not in get_args(Notify):
            return f"'NOTIFY' must be 'asleep', 'always' or 'never', not {value!r}."
        case "REUSE_CONNECTIONS" if not isinstance(value, bool):
            return f"'REUSE_CONNECTIONS' must be True or False, not {value!r}."
        case "BROKER_URL" if value is not None:
            return _broker_problem(value if isinstance(value, str) else "")
        case "BROKER_PASSWORD" if not isinstance(value, str | None):
            return f"'BROKER_PASSWORD' must be text, not {type(value).__name__}."
        case "BROKER_EXCHANGE" if not is_broker_name(value):
            return f"'BROKER_EXCHANGE' must be text of up to {MAX_BROKER_NAME_BYTES} bytes, not {value!r:.80}."
        case "MESSAGE_QUEUE" if not is_queue_name(value):
            return f"'MESSAGE_QUEUE' must be the name of a queue, not {value!r:.80}."
    return None


def _broker_problem(url: str) -> str | None:
    """Return what is wrong with *url*, without repeating it: it has a password."""
    if not all(map(_is_url, url.split(";"))):
        return (
            "'BROKER_URL' must be a URL such as 'amqp://user:password@host:5672/vhost'. "
            "Write special characters of the password as urllib.parse.quote(password, safe='') does."
        )
    if "kombu" not in sys.modules and find_spec("kombu") is None:  # once imported, it has no spec to be found
        return "'BROKER_URL' needs kombu. Install this package with its extra [messages]."
    return next(filter(None, map(_query_problem, url.split(";"))), None)


def _query_problem(url: str) -> str | None:
    parts = urlsplit(url)
    query = dict(parse_qsl(parts.query)) if parts.scheme in ("amqp", "amqps", "pyamqp") else {}
    for name, value in query.items():
        if name not in AMQP_PARAMETERS:
            return f"'BROKER_URL' cannot have the parameter {name!r:.80}. It may have {', '.join(AMQP_PARAMETERS)}."
        if not re.fullmatch(AMQP_PARAMETERS[name], value):
            return f"'BROKER_URL': kombu cannot use {value!r:.80} as the parameter {name!r}."
        if name.startswith("ssl_") and "ssl" in query:
            return f"'BROKER_URL' cannot have both 'ssl' and {name!r}. Use amqps:// instead of 'ssl'."
    return None


def _is_url(text: str) -> bool:
    try:
        parts = urlsplit(text)
        # A slash in the password would move the host, and the rest of the password, into the path.
        return bool(parts.scheme) and "://" in text and parts.port != 0 and text.count("@") == parts.netloc.count("@")
    except ValueError:
        return False


def _backoff_problem(value: Any) -> str | None:
    rule = value
    if isinstance(value, str):
        try:
            rule = import_string(value)
        except Exception as error:  # the module may raise whatever it likes
            return f"'BACKOFF' names {value!r}, which cannot be imported: {error}."
    if rule is not None and not is_backoff(rule):
        return f"'BACKOFF' must be seconds, a timedelta, a callable that is not async, or its path, not {value!r}."
    return None


def is_attempt_count(value: object) -> bool:
    """Whether *value* can be a number of attempts: a whole number of at least 1."""
    return isinstance(value, int) and not isinstance(value, bool) and 1 <= value <= MAX_ATTEMPTS_LIMIT


def is_queue_name(value: object) -> bool:
    """
    Whether *value* can be a queue's name: text of 1 to MAX_QUEUE_NAME_LENGTH characters that can be stored.

    ``*`` cannot, because to ``runworker`` it means all queues.
    """
    if not isinstance(value, str) or value == "*":
        return False
    return 1 <= len(value) <= MAX_QUEUE_NAME_LENGTH and storable_text(value) == value


def is_job_key(value: object) -> bool:
    """Whether *value* can be a job's key: text of 1 to MAX_JOB_KEY_LENGTH characters that can be stored."""
    return isinstance(value, str) and 1 <= len(value) <= MAX_JOB_KEY_LENGTH and storable_text(value) == value


def is_broker_name(value: object) -> bool:
    """Whether *value* can name an exchange, a topic or a header: text of up to MAX_BROKER_NAME_BYTES."""
    return isinstance(value, str) and storable_text(value) == value and len(value.encode()) <= MAX_BROKER_NAME_BYTES


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and value == value


def uses_time_zones() -> bool:
    """Whether datetimes of this project carry a time zone."""
    return settings.USE_TZ


def shared_notify_mode() -> Notify:
    """
    Return the option NOTIFY for a statement that changes jobs of several backends.

    It is "never" if any backend in TASKS says so, because a transaction that notifies cannot take part in a two-phase
    commit.
    """
    return "never" if "never" in option_values("NOTIFY") else "asleep"


def option_values(name: str) -> list[Any]:
    """Return the option *name* of every backend in TASKS, unchecked."""
    options = [backend.get("OPTIONS") for backend in getattr(settings, "TASKS", {}).values()]
    return [values.get(name) for values in options if isinstance(values, Mapping)]


def has_settings_module() -> bool:
    """Whether other processes can have the same settings. They cannot after ``settings.configure()``."""
    return bool(getattr(settings, "SETTINGS_MODULE", None))


def tenant_apps() -> list[str]:
    """Return the apps whose tables are in the schemas of tenants, in a project with django-tenants."""
    public = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
    kinds = getattr(settings, "TENANT_TYPES", {})
    of_kinds = [name for kind, parts in kinds.items() if kind != public for name in parts.get("APPS", ())]
    return [*getattr(settings, "TENANT_APPS", ()), *of_kinds]
