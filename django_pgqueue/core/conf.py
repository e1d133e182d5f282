"""
Parse and validate a backend's ``TASKS[alias]["OPTIONS"]``.

Options hold what web processes and workers must agree on. Anything that may differ between workers is a flag of
``runworker``. Only this module reads settings, and never at import time.

To add an option, add a documented field to `Options` and a case to `_option_error`.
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
MAX_JOB_KEY_LENGTH = 255  # also applies to order, limit and effect keys
MAX_LANE_LENGTH = MAX_TASK_PATH_LENGTH + 8  # a task path or a key, plus a prefix such as "order:"
MAX_BROKER_NAME_BYTES = 255  # AMQP's limit for exchange names, routing keys and header names
MAX_ATTEMPTS_LIMIT = 2**31 - 2
# One day inside the range of datetime, so that both can be converted to any time zone.
MIN_DATETIME, MAX_DATETIME = datetime(1, 1, 2, tzinfo=UTC), datetime(9999, 12, 30, tzinfo=UTC)

# The query parameters of an AMQP URL that work with kombu, and a pattern for their values. kombu forwards most values
# as strings, so a timeout would raise TypeError and "ssl=0" would enable TLS.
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
    The validated options of one backend.

    - *database*: the alias that stores the jobs, or ``None`` to ask the database router.
    - *backoff*: the retry delay, or ``None`` for the default. See `core.backoff`.
    - *retention_seconds*: how long done jobs are kept; ``None`` keeps them. Failed and cancelled jobs are always kept.
    - *notify*: whether an enqueue notifies workers only if one is asleep, always, or never.
    - *reuse_connections*: if false, every job opens a new database session.
    - *message_queue*: the queue of the jobs that send messages to *broker_exchange* at *broker_url*.
    - *broker_password*: overrides the password in the URL. Its name makes Django's error reports hide it.
    """

    database: str | None = None
    max_attempts: int = 5
    backoff: Backoff | None = None
    lease_seconds: float = 60.0
    poll_seconds: float = 1.0
    retention_seconds: float | None = 7 * 24 * 3600.0
    notify: Notify = "asleep"
    broker_url: str | None = field(default=None, repr=False)  # may contain a password
    broker_password: str | None = field(default=None, repr=False)
    broker_exchange: str = "amq.topic"
    message_queue: str = "messages"
    reuse_connections: bool = True

    @classmethod
    def parse(cls, alias: str, options: Mapping[str, Any]) -> "Options":
        """Return the options of backend *alias*, or raise ``ImproperlyConfigured`` with every error in them."""
        if errors := problems(options):
            raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS']: {' '.join(errors)}")
        values = {name.lower(): value for name, value in options.items()}
        if isinstance(values.get("backoff"), str):
            values["backoff"] = import_string(values["backoff"])
        return cls(**values)


def problems(options: Mapping[str, Any]) -> list[str]:
    """Return an error message for each unknown or invalid entry of *options*."""
    if not isinstance(options, Mapping):
        return [f"The options must be a dictionary, not {options!r}."]
    known = [option.name.upper() for option in fields(Options)]
    errors = []
    for name, value in options.items():
        if name not in known:
            matches = get_close_matches(str(name).upper(), known, n=1)
            hint = f"Did you mean {matches[0]!r}?" if matches else f"The options are {', '.join(known)}."
            errors.append(f"Unknown option {name!r}. {hint}")
        elif error := _option_error(name, value):
            errors.append(error)
    return errors


def _option_error(name: str, value: Any) -> str | None:
    match name:
        case "DATABASE" if value is not None and (not isinstance(value, str) or not value):
            return f"'DATABASE' must be an alias of DATABASES, not {value!r}."
        case "MAX_ATTEMPTS" if not is_attempt_count(value):
            return f"'MAX_ATTEMPTS' must be an integer of at least 1, not {value!r}."
        case "BACKOFF":
            return _backoff_error(value)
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
            return _broker_url_error(value if isinstance(value, str) else "")
        case "BROKER_PASSWORD" if not isinstance(value, str | None):
            return f"'BROKER_PASSWORD' must be a string, not {type(value).__name__}."
        case "BROKER_EXCHANGE" if not is_broker_name(value):
            return f"'BROKER_EXCHANGE' must be a string of up to {MAX_BROKER_NAME_BYTES} bytes, not {value!r:.80}."
        case "MESSAGE_QUEUE" if not is_queue_name(value):
            return f"'MESSAGE_QUEUE' must be the name of a queue, not {value!r:.80}."
    return None


def _broker_url_error(url: str) -> str | None:
    """Validate *url*. The message must not quote it, because it may contain a password."""
    if not all(map(_is_url, url.split(";"))):
        return (
            "'BROKER_URL' must be a URL such as 'amqp://user:password@host:5672/vhost'. "
            "Escape special characters in the password with urllib.parse.quote(password, safe='')."
        )
    if "kombu" not in sys.modules and find_spec("kombu") is None:  # an imported kombu has no __spec__
        return "'BROKER_URL' requires kombu. Install this package with the [messages] extra."
    return next(filter(None, map(_broker_query_error, url.split(";"))), None)


def _broker_query_error(url: str) -> str | None:
    parts = urlsplit(url)
    query = dict(parse_qsl(parts.query)) if parts.scheme in ("amqp", "amqps", "pyamqp") else {}
    for name, value in query.items():
        if name not in AMQP_PARAMETERS:
            return f"'BROKER_URL' does not support the parameter {name!r:.80}. Supported: {', '.join(AMQP_PARAMETERS)}."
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


def _backoff_error(value: Any) -> str | None:
    rule = value
    if isinstance(value, str):
        try:
            rule = import_string(value)
        except Exception as error:  # importing a module can raise anything
            return f"'BACKOFF' names {value!r}, which cannot be imported: {error}."
    if rule is not None and not is_backoff(rule):
        return f"'BACKOFF' must be seconds, a timedelta, a synchronous callable or its dotted path, not {value!r}."
    return None


def is_attempt_count(value: object) -> bool:
    """Return whether *value* is a valid ``max_attempts``: a positive integer that fits the column."""
    return isinstance(value, int) and not isinstance(value, bool) and 1 <= value <= MAX_ATTEMPTS_LIMIT


def is_queue_name(value: object) -> bool:
    """
    Return whether *value* is a string of 1 to MAX_QUEUE_NAME_LENGTH characters that PostgreSQL can store.

    ``*`` is not a valid name, because ``runworker`` uses it for all queues.
    """
    if not isinstance(value, str) or value == "*":
        return False
    return 1 <= len(value) <= MAX_QUEUE_NAME_LENGTH and storable_text(value) == value


def is_job_key(value: object) -> bool:
    """Return whether *value* is a string of 1 to MAX_JOB_KEY_LENGTH characters that PostgreSQL can store."""
    return isinstance(value, str) and 1 <= len(value) <= MAX_JOB_KEY_LENGTH and storable_text(value) == value


def is_broker_name(value: object) -> bool:
    """Return whether *value* is a valid name for an exchange, a topic or a header."""
    return isinstance(value, str) and storable_text(value) == value and len(value.encode()) <= MAX_BROKER_NAME_BYTES


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and value == value


def uses_time_zones() -> bool:
    """Return whether the project uses aware datetimes."""
    return settings.USE_TZ


def shared_notify_mode() -> Notify:
    """
    Return the ``NOTIFY`` mode for a statement that may change jobs of several backends.

    It is ``"never"`` if any backend is configured that way, because a transaction that notifies cannot take part in a
    two-phase commit.
    """
    return "never" if "never" in option_values("NOTIFY") else "asleep"


def option_values(name: str) -> list[Any]:
    """Return the unvalidated value of the option *name* for every backend in ``TASKS``."""
    options = [backend.get("OPTIONS") for backend in getattr(settings, "TASKS", {}).values()]
    return [values.get(name) for values in options if isinstance(values, Mapping)]


def has_settings_module() -> bool:
    """Return whether another process can load the same settings, which it cannot after ``settings.configure()``."""
    return bool(getattr(settings, "SETTINGS_MODULE", None))


def tenant_apps() -> list[str]:
    """Return the apps that django-tenants installs in tenant schemas."""
    public = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
    tenant_types = getattr(settings, "TENANT_TYPES", {})
    type_apps = [app for name, config in tenant_types.items() if name != public for app in config.get("APPS", ())]
    return [*getattr(settings, "TENANT_APPS", ()), *type_apps]
