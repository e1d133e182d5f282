"""
Send a message's commands together if the server allows it (RFC 2920), which smtplib can't do.

A message then takes two round trips, instead of three plus one for each recipient. `send_envelope` and `send_content`
together do what ``SMTP.sendmail()`` does. After an error, replies may be unread and the server may expect the content,
so the caller must close the connection.

A server may announce pipelining and fail at it, as when a proxy announces it for another. The process then pauses it.
"""

import logging
import re
import smtplib
import time
from types import FunctionType, MethodType
from typing import Any

from . import socket_waits
from .replies import ACCEPTING, CLOSING, Answer

logger = logging.getLogger("django_pgqueue")

MAX_RECIPIENTS = 100  # Their replies fit in the sockets' buffers, so neither side can block while the other writes.
PAUSE_SECONDS = 600
OK, START_INPUT = 250, 354
PROTOCOL_ERRORS = (500, 502, 503)  # These are about a command or its order, and not about the address in it.
SENDING_METHODS = ("sendmail", "mail", "rcpt", "data", "putcmd", "send", "getreply")

_paused_until: dict[tuple[str, int], float] = {}  # monotonic, by host and port


def is_plain_smtplib(connection: Any) -> bool:
    """Return whether nothing overrides or wraps how *connection* sends. That might redirect a message, or skip it."""
    return all(_is_smtplibs(getattr(connection, name, None)) for name in SENDING_METHODS)


def _is_smtplibs(method: Any) -> bool:
    """A wrapper can copy a function's name and module, and a proxy its ``__class__``, so this reads neither."""
    function = method.__func__ if type(method) is MethodType else None
    return type(function) is FunctionType and function.__globals__ is vars(smtplib)


def is_allowed(connection: smtplib.SMTP, recipients: list[str]) -> bool:
    connection.ehlo_or_helo_if_needed()
    return connection.has_extn("pipelining") and len(recipients) <= MAX_RECIPIENTS


def is_paused(host: str, port: int) -> bool:
    return (host, port) in _paused_until and time.monotonic() < _paused_until[host, port]


def pause(host: str, port: int) -> None:
    _paused_until[host, port] = time.monotonic() + PAUSE_SECONDS
    logger.info(
        "The mail server %s:%s took a message only without pipelining, so this process stops using that for %s s.",
        host,
        port,
        PAUSE_SECONDS,
    )


def send_envelope(connection: smtplib.SMTP, sender: str, recipients: list[str], size: int) -> dict[str, Answer]:
    """
    Send MAIL, each RCPT and DATA, and return the refused recipients' replies. The server then expects the content.

    Raise ``SMTPRecipientsRefused`` if it has refused all of them in the ordinary way. Any other ``OSError`` may be due
    to pipelining. That includes a timeout, because a server may hold its replies back until it has the last.
    """
    size_option = f" SIZE={size}" if connection.has_extn("size") else ""
    commands = [
        f"MAIL FROM:{smtplib.quoteaddr(sender)}{size_option}",
        *(f"RCPT TO:{smtplib.quoteaddr(each)}" for each in recipients),
        "DATA",
    ]
    if any("\r" in each or "\n" in each for each in commands):
        raise ValueError("An address contains a line break.")
    connection.send("".join(f"{each}\r\n" for each in commands))
    socket_waits.acknowledge_at_once(connection)
    _expect(connection, OK)
    answers = {each: _read_answer_to_recipient(connection) for each in recipients}
    refused = {each: answer for each, answer in answers.items() if answer[0] not in ACCEPTING}
    if len(refused) < len(answers):
        _expect(connection, START_INPUT)
        return refused
    code, text = connection.getreply()  # Any reply to DATA shows that the refusals were not the reason for a hangup.
    raise smtplib.SMTPDataError(code, text) if code == CLOSING else smtplib.SMTPRecipientsRefused(refused)


def _read_answer_to_recipient(connection: smtplib.SMTP) -> Answer:
    code, text = connection.getreply()
    is_refusal = code >= 400 and code not in (CLOSING, *PROTOCOL_ERRORS)
    if not is_refusal and code not in ACCEPTING:
        raise smtplib.SMTPResponseException(code, text)
    return code, text


def send_data_command(connection: smtplib.SMTP) -> None:
    """End an envelope that wasn't pipelined. The server then expects the content."""
    connection.putcmd("data")
    _expect(connection, START_INPUT)


def send_content(connection: smtplib.SMTP, content: bytes) -> None:
    """Send the *content*, and read the confirmation."""
    escaped = re.sub(rb"(?m)^\.", b"..", content)  # A line with only a dot ends the content (RFC 5321, 4.5.2).
    connection.send(escaped.removesuffix(b"\r\n") + b"\r\n.\r\n")
    _expect(connection, OK)


def _expect(connection: smtplib.SMTP, expected: int) -> None:
    code, text = connection.getreply()
    if code != expected:
        raise smtplib.SMTPDataError(code, text)
