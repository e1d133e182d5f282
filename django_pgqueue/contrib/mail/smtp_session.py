"""
Ask an SMTP server to take one message, and decide whether an error is its answer or a reason to ask again.

While a `Session` is open, it replaces three methods of the backend's connection. That leads to these calls:

    the backend's _send()
    └── connection.sendmail(), which is `smtp._Sending.sendmail`
        └── `Session.transact`, for each part of the recipients, which uses either
            ├── `pipelining.send_envelope` and `pipelining.send_content`, or
            └── the original sendmail(), and through it `Session._rcpt` and `Session._data`

It asks again, on a new connection, only before any content is sent, so that can't repeat a message:

- A used connection may have gone stale, which says nothing about the message or about pipelining.
- Pipelining is only a shortcut. After an unusual answer or a timeout, only the answer without it counts.
"""

import smtplib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from enum import Enum, auto
from typing import Any, Self

from . import pipelining, socket_waits, timeouts
from .replies import is_closing
from .transactions import OK, POSTPONED, Transaction


class State(Enum):
    """What has happened on a connection."""

    NEW = auto()  # It has carried no message.
    USED = auto()  # It has, so the server may have hung up since, or may take no more on it.
    TRANSFERRING = auto()  # The server may have the content, so asking again could repeat the message.
    CLOSED = auto()


class Session:
    """
    A context manager for the successive connections of *backend*, whose sendmail() becomes *sendmail*.

    The first is in *state*. Pipelining needs a second try, so it is used only if the session *owns_connection*. Whoever
    else has opened one may have done more than open() does, such as logging in.
    """

    def __init__(self, backend: Any, sendmail: Callable[..., Any], state: State, *, owns_connection: bool) -> None:
        self._backend, self._sendmail, self._state = backend, sendmail, state
        self._owns_connection = owns_connection
        self._is_plain_smtplib = False
        self._pipelining_failed_in: State | None = None  # until a message has been sent without it
        self._transaction = Transaction([])
        self._replaced: dict[str, Any] = {}  # the connection's own methods, by name
        self._restoring = ExitStack()

    def __enter__(self) -> Self:
        self._connect()
        return self

    def __exit__(self, *error: object) -> None:
        self._restoring.close()

    def _connect(self) -> None:
        self._backend.open()
        connection = self._backend.connection
        socket_waits.read_in_steps(connection, self._backend.timeout)
        self._is_plain_smtplib = pipelining.is_plain_smtplib(connection)
        for name, method in (("sendmail", self._sendmail), ("rcpt", self._rcpt), ("data", self._data)):
            self._replaced[name] = self._restoring.enter_context(_replacing(connection, name, method))

    def transact(self, sender: str, recipients: list[str], *args: Any, **kwargs: Any) -> Transaction:
        """Send a message, with the arguments of sendmail(). Return the last try, which has any ``OSError``."""
        while True:
            transaction = self._transaction = Transaction(recipients)
            try:
                self._reconnect_if_closed()
                transaction.succeed(self._send(sender, *args, **kwargs))
            except OSError as error:
                failed_in = self._close()
                transaction.fail(error, may_be_sent=failed_in is State.TRANSFERRING)
                if not self._prepare_another_try(error, failed_in):
                    return transaction
            except BaseException:
                self._close()
                raise
            else:
                self._finish_transfer()
                return transaction

    def _reconnect_if_closed(self) -> None:
        if self._state is State.CLOSED:
            self._restoring.close()
            self._backend.connection = None
            self._connect()
            self._state = State.NEW

    def _send(self, sender: str, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Use pipelining for a call such as Django's. A subclass may pass text, or options for the commands."""
        connection, transaction = self._backend.connection, self._transaction
        match args:
            case [bytes(content)] if not kwargs and self._may_pipeline():
                transaction.is_pipelined = True
                refused = pipelining.send_envelope(connection, sender, transaction.recipients, len(content))
                with self._transferring():
                    pipelining.send_content(connection, content)
                return refused
        return self._replaced["sendmail"](sender, list(transaction.recipients), *args, **kwargs)

    def _may_pipeline(self) -> bool:
        return (
            self._owns_connection
            and self._is_plain_smtplib
            and self._pipelining_failed_in is None
            and not pipelining.is_paused(self._backend.host, self._backend.port)
            and pipelining.is_allowed(self._backend.connection, self._transaction.recipients)
        )

    def _rcpt(self, recip: str, *args: Any, **kwargs: Any) -> Any:
        if self._transaction.postpones(recip):
            return POSTPONED
        answer = self._replaced["rcpt"](recip, *args, **kwargs)
        self._transaction.record(recip, answer)
        return answer

    def _data(self, content: bytes) -> Any:
        """smtplib's data() hides whether an error came before the content, so it is used only if it is wrapped."""
        connection = self._backend.connection
        if not self._is_plain_smtplib:
            with self._transferring():
                return self._replaced["data"](content)
        with socket_waits.awaiting_confirmation(connection):
            pipelining.send_data_command(connection)
        with self._transferring():
            pipelining.send_content(connection, content)
        return OK

    def _transferring(self) -> AbstractContextManager[None]:
        self._state = State.TRANSFERRING
        return socket_waits.awaiting_confirmation(self._backend.connection)

    def _close(self) -> State:
        """Return the previous state. The connection may be in the middle of a message, where QUIT gets no reply."""
        previous, self._state = self._state, State.CLOSED
        if previous is not State.CLOSED:
            self._backend.connection.close()
        return previous

    def _prepare_another_try(self, error: OSError, failed_in: State) -> bool:
        """Return whether to ask again. Each of the two reasons can apply once, and only one of them to a timeout."""
        has_refused_everyone = isinstance(error, smtplib.SMTPRecipientsRefused) and not is_closing(error)
        if has_refused_everyone or failed_in is State.TRANSFERRING:
            return False
        if failed_in is State.USED and not timeouts.is_timeout(error):
            return True
        if self._transaction.is_pipelined:
            self._pipelining_failed_in = failed_in
        return self._transaction.is_pipelined

    def _finish_transfer(self) -> None:
        self._state = State.USED
        failed_in, self._pipelining_failed_in = self._pipelining_failed_in, None
        if failed_in is State.NEW:
            pipelining.pause(self._backend.host, self._backend.port)
        elif failed_in is State.USED:  # That connection may have been stale. The next message finds out on a new one.
            self._close()


@contextmanager
def _replacing(connection: Any, name: str, method: Callable[..., Any]) -> Iterator[Any]:
    """Replace a method of *connection*, and yield the original, which may be a wrapper on the instance itself."""
    original, is_on_instance = getattr(connection, name, None), name in vars(connection)
    setattr(connection, name, method)
    try:
        yield original
    finally:
        if is_on_instance:
            setattr(connection, name, original)
        else:
            delattr(connection, name)
