"""
Send a message's commands together if the server allows it (RFC 2920), which smtplib can't do.

A message then takes two round trips, instead of three plus one for each recipient. `send_envelope` and `send_content`
together do what ``SMTP.sendmail()`` does, and raise the same errors. After an error, replies may be unread and the
server may expect the content, so the caller must close the connection.
"""

import re
import smtplib
from types import FunctionType, MethodType
from typing import Any

from . import socket_waits
from .replies import CLOSING

MAX_RECIPIENTS = 100  # Their replies fit in the sockets' buffers, so neither side can block while the other writes.
OK, WILL_FORWARD, START_INPUT = 250, 251, 354
SENDING_METHODS = ("sendmail", "mail", "rcpt", "data", "putcmd", "send", "getreply")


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


def send_envelope(connection: smtplib.SMTP, sender: str, recipients: list[str], size: int) -> dict[str, Any]:
    """Send MAIL, each RCPT and DATA, and return the refused recipients' replies. The reply to DATA is left unread."""
    size_option = f" SIZE={size}" if connection.has_extn("size") else ""
    commands = [
        f"MAIL FROM:{smtplib.quoteaddr(sender)}{size_option}",
        *(f"RCPT TO:{smtplib.quoteaddr(each)}" for each in recipients),
        "DATA",
    ]
    if any("\r" in each or "\n" in each for each in commands):
        raise ValueError("An address contains a line break.")
    connection.send("".join(f"{each}\r\n" for each in commands))
    with socket_waits.awaiting_replies(connection, len(commands)):
        code, text = connection.getreply()
        if code != OK:
            raise smtplib.SMTPSenderRefused(code, text, sender)
        return _read_refusals(connection, recipients)


def _read_refusals(connection: smtplib.SMTP, recipients: list[str]) -> dict[str, Any]:
    refused = {}
    for recipient in recipients:
        code, text = connection.getreply()
        if code not in (OK, WILL_FORWARD):
            refused[recipient] = (code, text)
        if code == CLOSING or len(refused) == len(recipients):
            raise smtplib.SMTPRecipientsRefused(refused)
    return refused


def send_content(connection: smtplib.SMTP, content: bytes) -> None:
    """Read the reply to DATA, send the *content*, and read the confirmation."""
    _expect(connection, START_INPUT)
    escaped = re.sub(rb"(?m)^\.", b"..", content)  # A line with only a dot ends the content (RFC 5321, 4.5.2).
    connection.send(escaped.removesuffix(b"\r\n") + b"\r\n.\r\n")
    _expect(connection, OK)


def _expect(connection: smtplib.SMTP, expected: int) -> None:
    code, text = connection.getreply()
    if code != expected:
        raise smtplib.SMTPDataError(code, text)
