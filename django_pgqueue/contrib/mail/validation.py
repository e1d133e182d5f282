"""Refuse in the caller a message that its job couldn't send. Nothing here contacts the server."""

import email.message
import logging
from typing import Any

from django.core.mail import EmailMessage
from django.core.mail.backends.smtp import EmailBackend as SMTPBackend

from . import mailer, serialization

logger = logging.getLogger("django_pgqueue")

# Both exceed what providers accept, such as Gmail's 2,000 recipients and Exchange Online's 150 MB.
MAX_RECIPIENTS = 10_000  # Their addresses must fit in a job's metadata.
MAX_BYTES = 200_000_000


def check_limits(message: EmailMessage) -> None:
    """Raise ``ValueError`` if *message* is too large. This doesn't render it, which would take long."""
    if (number := len(message.recipients())) > MAX_RECIPIENTS:
        raise ValueError(
            f"The message can't be queued, because it has {number:,} recipients, and the limit is {MAX_RECIPIENTS:,}. "
            "Send several messages instead."
        )
    if (size := _size(message)) > MAX_BYTES:
        raise ValueError(
            f"The message can't be queued, because its text and attachments have {size:,} bytes, and the limit is "
            f"{MAX_BYTES:,}. Link to large files instead."
        )


def _size(content: Any) -> int:
    match content:
        case str():
            return len(content.encode(errors="replace"))
        case bytes() | bytearray() | memoryview():
            return len(content)
        case list() | tuple():
            return sum(map(_size, content))
        case email.message.Message():
            return _size(content.get_payload())
        case EmailMessage():
            return _size([content.body, content.attachments, getattr(content, "alternatives", ())])
    return 0


def check_sendable(message: EmailMessage, backend: Any) -> None:
    """Raise what the delivering *backend* would for an invalid header or address."""
    if isinstance(backend, SMTPBackend):
        for address in (message.from_email, *message.recipients()):
            _check_smtp_address(address, backend)
    if mailer.is_anymail(backend):  # Providers accept messages that Django can't render, such as one with a template.
        backend.build_message_payload(message, backend.send_defaults)
    elif not serialization.has_own_rendering(message):  # Otherwise dump() renders it, which must happen only once.
        serialization.render(message)


def is_skipped_silently(message: EmailMessage, backend: Any) -> bool:
    """With ``fail_silently``, Anymail skips a message that it can't send, whereas Django's SMTP backend raises."""
    if (error := anymail_error(message, backend)) is not None:
        logger.warning("An email was not queued, because Anymail refuses it (%s).", type(error).__name__)
    return error is not None


def may_repair_messages(backend: Any) -> bool:
    """Return whether *backend* is Anymail's and has receivers of ``pre_send``, which run only in the job."""
    if not mailer.is_anymail(backend):
        return False
    from anymail.signals import pre_send

    return bool(pre_send.has_listeners(type(backend)))


def anymail_error(message: EmailMessage, backend: Any) -> Exception | None:
    """Return the error with which *backend*, if it is Anymail's, refuses *message* as it is now."""
    if not mailer.is_anymail(backend):
        return None
    from anymail.exceptions import AnymailError

    try:
        check_sendable(message, backend)
    except AnymailError as error:
        return error
    return None


def _check_smtp_address(address: Any, backend: Any) -> None:
    # prep_address() accepts a non-ASCII local part, but only a subclass with a _send() of its own can send to it.
    has_djangos_send = type(backend)._send is SMTPBackend._send  # type: ignore[attr-defined]
    if not backend.prep_address(address).isascii() and has_djangos_send:
        raise ValueError(f"Invalid address {str(address)!r}: local-part contains non-ASCII characters")
