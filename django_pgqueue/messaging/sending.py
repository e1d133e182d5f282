"""
The task that hands a message to the broker.

Rows name it by its path and its arguments by their names, so these stay as they are. The broker's address is in no row:
a worker takes it from its own settings.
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

from django_pgqueue.core.conf import Options
from django_pgqueue.execution import tracing

from ..compat import task_backends
from ..exceptions import Unavailable
from ..tasks import Context, Task


class _UnboundTask(Task):
    """A task that is defined before there are settings. It gets its backend and its queue when it is enqueued."""

    def __post_init__(self) -> None:
        """Leave the checks to the backend that enqueues it."""

    @classmethod
    def of(cls, function: Callable[..., Any]) -> Task:
        return cls(func=function, priority=0, queue_name="", backend="", run_after=None, takes_context=True)


class _SecretUrl(str):
    """A URL with its password. Reports of a dead letter, such as Sentry's, show the variables of each frame."""

    def __repr__(self) -> str:
        return "<BROKER_URL>"

    @classmethod
    def of(cls, url: str, password: str | None) -> str:
        """Return *url*, with the *password* for each node that names a user."""
        nodes = url.split(";")
        for place, node in enumerate(map(urlsplit, nodes)):
            if password is not None and node.username:
                login = f"{node.username}:{quote(password, safe='')}"
                nodes[place] = node._replace(netloc=f"{login}@{node.netloc.rpartition('@')[2]}").geturl()
        return cls(";".join(nodes))


@_UnboundTask.of
def send_message(
    context: Context, *, topic: str, body: Any, message_id: str, key: str | None, headers: dict[str, str]
) -> None:
    """Return when the broker has the message. Raises what `broker.send` raises."""
    job = context.task_result
    try:
        options = options_of(job.backend)
    except ImproperlyConfigured as error:  # a mistake in a deploy must not make a dead letter of every message
        raise Unavailable(str(error)) from None
    from . import broker  # only a project that sends messages has kombu

    assert options.broker_url is not None and job.enqueued_at is not None
    published_at = job.enqueued_at.astimezone(UTC)
    ours = {**tracing.headers(), "published_at": published_at.isoformat(), **({} if key is None else {"key": key})}
    message = broker.Message(
        id=message_id,
        exchange=options.broker_exchange,
        topic=topic,
        body=json.dumps(body, ensure_ascii=False).encode(),
        headers={**ours, **headers},
        timestamp=int(published_at.timestamp()),
    )
    broker.send(_SecretUrl.of(options.broker_url, options.broker_password), message)


@cache  # Django would make a new backend for each job
def options_of(backend: str) -> Options:
    """Return the options of the backend with this alias. Raises ``ImproperlyConfigured`` if they name no broker."""
    options = Options.parse(backend, task_backends[backend].options)
    if options.broker_url is None:
        raise ImproperlyConfigured(
            f"Messages need a broker. Set TASKS[{backend!r}]['OPTIONS']['BROKER_URL'], such as "
            "'amqp://user:password@host/', or 'memory://' in tests."
        )
    return options


@receiver(setting_changed)
def _forget(*, setting: str, **kwargs: object) -> None:
    if setting == "TASKS":
        options_of.cache_clear()
