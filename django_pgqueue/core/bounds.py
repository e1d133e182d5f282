"""The bounds of a job's names, keys, numbers and times, wherever they are given."""

from datetime import UTC, datetime

from .errors import storable_text

MAX_QUEUE_NAME_LENGTH = 128
MAX_TASK_PATH_LENGTH = 512
MAX_JOB_KEY_LENGTH = 255  # also applies to order, limit and effect keys
MAX_GROUP_NAME_LENGTH = MAX_TASK_PATH_LENGTH + 8  # a task path or a key, plus a prefix such as "order:"
MAX_BROKER_NAME_BYTES = 255  # AMQP's limit for exchange names, routing keys and header names
MAX_ATTEMPTS_LIMIT = 2**31 - 2
MIN_TIMEOUT_SECONDS, MAX_TIMEOUT_SECONDS = 0.001, 2**31 - 2
# One day inside the range of datetime, so that both can be converted to any time zone.
MIN_DATETIME, MAX_DATETIME = datetime(1, 1, 2, tzinfo=UTC), datetime(9999, 12, 30, tzinfo=UTC)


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
    if not isinstance(value, str) or len(value) > MAX_BROKER_NAME_BYTES:  # before a huge value is copied
        return False
    return storable_text(value) == value and len(value.encode()) <= MAX_BROKER_NAME_BYTES
