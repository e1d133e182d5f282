"""
The task that sends a message to the broker.

Jobs store the path of `send_message` and the names of its arguments, so neither may change. The broker URL is never
stored: each worker reads it from its own settings.
"""

import json
from collections.abc import Callable
from datetime import UTC
from functools import cache
from typing import Any
from urllib.parse import quote, urlsplit

from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.dispatch import receiver
from django.tasks import task_backends

from django_pgqueue.core.conf import Options
from django_pgqueue.exceptions import Unavailable
from django_pgqueue.execution import tracing
from django_pgqueue.tasks import Context, Task


class _UnboundTask(Task):
    """A task that is defined before settings are loaded. `publish` sets its backend and queue."""

    def __post_init__(self) -> None:
        """Skip validation, which the backend performs on enqueue."""

    @classmethod
    def of(cls, function: Callable[..., Any]) -> Task:
        return cls(func=function, priority=0, queue_name="", backend="", run_after=None, takes_context=True)


class _SecretUrl(str):
    """A URL whose ``repr()`` hides its password, because error reports such as Sentry's show local variables."""

    def __repr__(self) -> str:
        return "<BROKER_URL>"

    @classmethod
    def of(cls, url: str, password: str | None) -> str:
        """Return *url* with *password* inserted for each node that has a username."""
        nodes = url.split(";")
        for index, node in enumerate(map(urlsplit, nodes)):
            if password is not None and node.username:
                login = f"{node.username}:{quote(password, safe='')}"
                nodes[index] = node._replace(netloc=f"{login}@{node.netloc.rpartition('@')[2]}").geturl()
        return cls(";".join(nodes))


@_UnboundTask.of
def send_message(
    context: Context, *, topic: str, body: Any, message_id: str, key: str | None, headers: dict[str, str]
) -> None:
    """Send a message and wait for the broker to confirm it. Raises the exceptions of `broker.send`."""
    job = context.task_result
    try:
        options = get_broker_options(job.backend)
    except ImproperlyConfigured as error:  # a misconfigured deployment must not turn messages into dead letters
        raise Unavailable(str(error)) from None
    from . import broker  # kombu is an optional dependency

    assert options.broker_url is not None and job.enqueued_at is not None
    published_at = job.enqueued_at.astimezone(UTC)
    default_headers = {
        **tracing.headers(),
        "published_at": published_at.isoformat(),
        **({} if key is None else {"key": key}),
    }
    message = broker.Message(
        id=message_id,
        exchange=options.broker_exchange,
        topic=topic,
        body=json.dumps(body, ensure_ascii=False).encode(),
        headers={**default_headers, **headers},
        timestamp=int(published_at.timestamp()),
    )
    broker.send(_SecretUrl.of(options.broker_url, options.broker_password), message)


@cache  # Django would create a new backend instance for each job
def get_broker_options(backend: str) -> Options:
    """Return the options of the backend with this alias. Raises ``ImproperlyConfigured`` if it has no broker."""
    options = Options.parse(backend, task_backends[backend].options)
    if options.broker_url is None:
        raise ImproperlyConfigured(
            f"Messages need a broker. Set TASKS[{backend!r}]['OPTIONS']['BROKER_URL'], such as "
            "'amqp://user:password@host/', or 'memory://' in tests."
        )
    return options


@receiver(setting_changed)
def _clear_options_cache(*, setting: str, **kwargs: object) -> None:
    if setting == "TASKS":
        get_broker_options.cache_clear()
