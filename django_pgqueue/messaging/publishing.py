"""
Validate a message and enqueue the job that sends it.

Values that AMQP cannot carry are rejected here, before any SQL. A broker would respond to them by closing the
connection, which looks like an outage.
"""

from collections.abc import Mapping
from typing import Any
from uuid import uuid4

from asgiref.sync import sync_to_async

from django_pgqueue.core.bounds import MAX_BROKER_NAME_BYTES, MAX_JOB_KEY_LENGTH, is_broker_name, is_job_key
from django_pgqueue.core.keys import ON_FAILURE, OnFailure
from django_pgqueue.core.text import short_repr
from django_pgqueue.execution import tracing
from django_pgqueue.tasks import rerouted

from .sending import get_broker_options, send_message

# Keeps message keys in a separate namespace from the order keys of other jobs.
KEY_PREFIX = "message:"
MAX_KEY_LENGTH = MAX_JOB_KEY_LENGTH - len(KEY_PREFIX)
MAX_HEADERS = 100
MAX_HEADERS_BYTES = 65_536  # headers must fit into one frame, which is 128 KiB in RabbitMQ


def publish(
    topic: str,
    body: Any,
    *,
    key: str | None = None,
    headers: Mapping[str, str] | None = None,
    on_failure: OnFailure = "continue",
    backend: str = "default",
) -> str:
    """
    Send a message to the broker if the current transaction commits. Return the message id, a UUID string::

        with transaction.atomic():
            order.save()
            publish("orders.paid", {"order": order.pk}, key=f"order:{order.pk}")

    Delivery is at least once, and duplicates have the same id. *topic* is the routing key, and *body* is any value that
    is valid as a task argument. Messages with the same *key* are sent one at a time, in order. If one of them becomes a
    dead letter, *on_failure* decides whether to ``"continue"`` with the next or ``"wait"`` for an operator.

    Raises ``TypeError`` or ``ValueError`` for an invalid message, and ``ImproperlyConfigured`` if the *backend* has no
    broker. These checks run before any SQL.
    """
    options = get_broker_options(backend)
    if not topic or not is_broker_name(topic):
        raise ValueError(f"A topic must be a string of 1 to {MAX_BROKER_NAME_BYTES} bytes, not {short_repr(topic)}.")
    _check_order(key, on_failure)
    if headers is not None:
        _check_headers(headers)
    order_key = None if key is None else KEY_PREFIX + key
    task = rerouted(
        send_message, backend=backend, queue_name=options.message_queue, order_key=order_key, on_failure=on_failure
    )
    message_id = str(uuid4())
    task.enqueue(
        topic=topic, body=body, message_id=message_id, key=key, headers={**tracing.headers(), **(headers or {})}
    )
    return message_id


async def apublish(
    topic: str,
    body: Any,
    *,
    key: str | None = None,
    headers: Mapping[str, str] | None = None,
    on_failure: OnFailure = "continue",
    backend: str = "default",
) -> str:
    """Asynchronous version of `publish`."""
    return await sync_to_async(publish)(topic, body, key=key, headers=headers, on_failure=on_failure, backend=backend)


def _check_order(key: str | None, on_failure: str) -> None:
    if key is not None and not (is_job_key(key) and len(key) <= MAX_KEY_LENGTH):
        raise ValueError(f"A message key must be a string of 1 to {MAX_KEY_LENGTH} characters, not {short_repr(key)}.")
    if on_failure not in ON_FAILURE:
        raise ValueError(f"on_failure must be {' or '.join(map(repr, ON_FAILURE))}, not {on_failure!r:.80}.")
    if on_failure == "wait" and key is None:
        raise ValueError("on_failure='wait' requires a key.")


def _check_headers(headers: Mapping[str, str]) -> None:
    if not isinstance(headers, Mapping):
        raise TypeError(f"headers must be a dictionary of strings, not {headers!r:.80}.")
    if len(headers) > MAX_HEADERS:
        raise ValueError(f"A message can have {MAX_HEADERS} headers, not {len(headers):,}. Move the data to the body.")
    for name, value in headers.items():
        if not name or not is_broker_name(name):
            raise ValueError(
                f"A header name must be a string of 1 to {MAX_BROKER_NAME_BYTES} bytes, not {short_repr(name)}."
            )
        if not isinstance(value, str):
            raise TypeError(f"The header {name!r} must be a string, not {value!r:.80}.")
    size = sum(len(name) + len(value) for name, value in headers.items())
    if size <= MAX_HEADERS_BYTES:  # otherwise they are too large in any encoding
        size = sum(len((name + value).encode(errors="replace")) for name, value in headers.items())
    if size > MAX_HEADERS_BYTES:
        raise ValueError(
            f"The headers take {size:,} bytes, more than the limit of {MAX_HEADERS_BYTES:,}. Move the data to the body."
        )
