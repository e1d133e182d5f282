"""
The connections of this process to brokers, through kombu.

A connection carries one message at a time, and waits until the broker has confirmed it. So an answer is always about
the message in hand. Between messages it is kept for whichever slot comes next. After an error it is dropped, because a
late confirmation would be taken for that of the next message.

There are no heartbeats, since nobody would send them on a connection that is kept. Every wait has a limit instead.
"""

import atexit
import os
import socket
from collections import defaultdict
from contextlib import suppress
from typing import Any, NamedTuple

import kombu
from amqp.exceptions import Blocked, ChannelError, MessageNacked

from django_pgqueue.core.outcomes import ErrorRecord

from ..exceptions import MessageRefused, Unavailable, Unroutable

CONNECT_SECONDS = 5.0
CONFIRM_SECONDS = 10.0

_AMQP_OPTIONS = {
    "confirm_publish": True,
    "client_properties": {"connection_name": "django_pgqueue"},
}
if hasattr(socket, "TCP_USER_TIMEOUT"):  # py-amqp would give up a connection whose packet is a second late
    _AMQP_OPTIONS["socket_settings"] = {socket.TCP_USER_TIMEOUT: int(CONFIRM_SECONDS * 1_000)}

_kept: defaultdict[str, list["_Publisher"]] = defaultdict(list)  # by BROKER_URL


class Message(NamedTuple):
    """*body* is JSON in UTF-8, and *timestamp* is in seconds since 1970."""

    id: str
    exchange: str
    topic: str
    body: bytes
    headers: dict[str, str]
    timestamp: int


class _ConnectionLost(Unavailable):
    """The connection has ended. Another one may work."""


def send(url: str, message: Message) -> None:
    """
    Return when the broker at *url* has confirmed *message*. From any thread.

    Raises `Unroutable` if no queue of the broker takes it, `MessageRefused` if the broker refuses this message, and
    `Unavailable` if it takes none now. In the last two cases the message may have arrived all the same.
    """
    while (publisher := _take(url)) is not None:
        with suppress(_ConnectionLost):  # it may have ended long ago, in a restart of the broker
            return _send_and_keep(url, publisher, message)
    return _send_and_keep(url, _connect(url), message)


@atexit.register
def close_all() -> None:
    """Say goodbye on the connections that are kept. Otherwise the broker logs a warning for each."""
    for url in list(_kept):
        while (publisher := _take(url)) is not None:
            publisher.close()


def _take(url: str) -> "_Publisher | None":
    with suppress(IndexError):
        return _kept[url].pop()
    return None


def _send_and_keep(url: str, publisher: "_Publisher", message: Message) -> None:
    try:
        publisher.send(message)
    finally:
        if publisher.may_be_kept:
            _kept[url].append(publisher)
        else:
            publisher.drop()


def _connect(url: str) -> "_Publisher":
    """Connect to the first node that answers. As in kombu, *url* may name several, with semicolons between them."""
    *others, last = url.split(";")
    for node in others:
        with suppress(Unavailable):
            return _Publisher(node)
    return _Publisher(last)


class _Publisher:
    """A connection to the broker at *url*, for one thread at a time. Raises `Unavailable` if none can be made."""

    def __init__(self, url: str) -> None:
        self.may_be_kept = False
        self._is_blocked = False
        self._is_returned = False
        self._name = "The broker"  # for people, and so without the password
        try:
            self._connection = kombu.Connection(url, connect_timeout=CONNECT_SECONDS)
            self._name = f"The broker at {self._connection.as_uri().partition('?')[0]}"
            self._is_amqp = self._connection.transport.driver_type == "amqp"
            if self._is_amqp:
                self._prepare_amqp()
            self._connection.ensure_connection(max_retries=0, reraise_as_library_errors=False)
            if self._is_amqp:  # this limits every wait, and py-amqp need not set it for each message
                self._connection.connection.sock.settimeout(CONFIRM_SECONDS)
            # Without a handler py-amqp raises for a returned message, and leaves its confirmation unread.
            on_return = self._note_return if self._is_amqp else None
            self._producer = kombu.Producer(self._connection.channel(), on_return=on_return)
        except Exception as error:  # each transport has errors of its own, and none of these is about a message
            self.drop()
            raise Unavailable(f"{self._name} cannot be reached: {_summary(error)}") from error

    def send(self, message: Message) -> None:
        """See `send` above."""
        self.may_be_kept = self._is_returned = False
        try:
            if self._is_blocked:
                self._look_for_end_of_block()
            self._publish(message)
        except Blocked as error:
            # The broker reads nothing from this connection, not even its end. If each probe left such a connection
            # behind, a broker that is short of memory would get thousands of them.
            self.may_be_kept = self._is_blocked = True
            raise Unavailable(f"{self._name} takes no messages: it is short of memory or disk space") from error
        except MessageNacked:
            self.may_be_kept = True
            raise MessageRefused(f"{self._name} has not taken the message. Is one of its queues full?") from None
        except ChannelError as error:
            raise MessageRefused(f"{self._name} has refused the message: {error}") from None
        except TimeoutError as error:
            raise Unavailable(f"{self._name} has not answered for {CONFIRM_SECONDS:g} s") from error
        except (OSError, *self._connection.connection_errors) as error:
            raise _ConnectionLost(f"{self._name} has ended the connection: {_summary(error)}") from error
        self.may_be_kept = True
        if self._is_returned:
            raise Unroutable(
                f"No queue of the broker takes the topic {message.topic!r} from the exchange {message.exchange!r}. "
                "Bind one, and requeue this job."
            )

    def close(self) -> None:
        if not self._is_blocked:
            with suppress(Exception):  # the broker is gone
                self._connection.release()
        self.drop()

    def drop(self) -> None:
        """End the connection without a goodbye. Only TLS waits for the broker, up to CONFIRM_SECONDS."""
        with suppress(Exception):  # there is none, or it has ended
            self._connection.collect()

    def _prepare_amqp(self) -> None:
        connection = self._connection
        connection.transport_options = {**_AMQP_OPTIONS, "on_blocked": _raise_blocked}
        if connection.ssl:
            # Without the host's name, py-amqp accepts a certificate that was made for any other host.
            given = connection.ssl if isinstance(connection.ssl, dict) else {}
            connection.ssl = {
                "server_hostname": connection.hostname,
                **{name.removeprefix("ssl_"): value for name, value in given.items()},
            }

    def _look_for_end_of_block(self) -> None:
        """Raise `Blocked` while the broker is silent. Afterwards give up the connection, which awaits an old answer."""
        try:
            self._connection.drain_events(timeout=0.01)
        except TimeoutError:
            raise Blocked from None
        except ChannelError:  # about the message that met the block
            pass
        raise _ConnectionLost

    def _publish(self, message: Message) -> None:
        self._producer.publish(
            message.body,
            exchange=message.exchange,
            routing_key=message.topic,
            # Other transports have no exchanges. kombu routes for them, and has to be told how.
            declare=[] if self._is_amqp else [kombu.Exchange(message.exchange, "topic")],
            mandatory=True,
            delivery_mode="persistent",
            content_type="application/json",
            content_encoding="utf-8",
            headers=message.headers,
            message_id=message.id,
            timestamp=message.timestamp,
            timeout=CONFIRM_SECONDS,
        )

    def _note_return(self, *returned: Any) -> None:
        self._is_returned = True


def _raise_blocked(reason: str) -> None:
    raise Blocked(reason)


def _summary(error: BaseException) -> str:
    return ErrorRecord.of(error).summary


os.register_at_fork(after_in_child=_kept.clear)  # a process that a task has forked opens its own
