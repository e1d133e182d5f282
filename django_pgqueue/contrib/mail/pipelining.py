"""
Send a message's commands together if the server allows it (RFC 2920), which smtplib can't do.

That takes two round trips instead of three, plus one for each recipient. smtplib still judges every reply.
"""

import smtplib
from inspect import getattr_static
from types import FunctionType
from typing import Any

from .timeouts import CONFIRMATION_SECONDS, await_reply

MAX_RECIPIENTS = 100  # Their replies fit in the sockets' buffers, so neither side can block while the other writes.


def sendmail(connection: Any, sender: str, recipients: list[str], content: Any, *args: Any, **kwargs: Any) -> Any:
    """Call smtplib's method of that name. After an error, replies may be unread, so close the connection."""
    connection.ehlo_or_helo_if_needed()
    is_plain = _is_smtplibs(type(connection)) and isinstance(content, bytes)
    if not (is_plain and connection.has_extn("pipelining")) or args or kwargs or len(recipients) > MAX_RECIPIENTS:
        return type(connection).sendmail(connection, sender, recipients, content, *args, **kwargs)

    size = f" size={len(content)}" if connection.has_extn("size") else ""
    commands = [
        f"mail FROM:{smtplib.quoteaddr(sender)}{size}",
        *(f"rcpt TO:{smtplib.quoteaddr(each)}" for each in recipients),
        "data",
    ]
    if any("\r" in each or "\n" in each for each in commands):
        raise ValueError("An address contains a line break.")
    connection.send("".join(f"{each}\r\n" for each in commands))
    # The server may hold its replies back until it has the last, so the commands' timeouts add up.
    timeout = connection.sock.gettimeout()
    connection.sock.settimeout(max(timeout, min(timeout * len(commands), CONFIRMATION_SECONDS)))
    await_reply(connection)

    def putcmd(command: str, arguments: str = "") -> None:
        if command == "rset":  # The server may already expect the content, so hang up instead.
            connection.close()
            raise smtplib.SMTPServerDisconnected

    connection.putcmd = putcmd
    try:
        return type(connection).sendmail(connection, sender, recipients, content)
    finally:
        del connection.putcmd


def _is_smtplibs(connection_class: type) -> bool:
    """A subclass or a wrapper of these methods may change the addresses, or send nothing."""
    methods = (getattr_static(connection_class, name, None) for name in ("sendmail", "mail", "rcpt", "putcmd"))
    return all(type(each) is FunctionType and each.__globals__ is vars(smtplib) for each in methods)
