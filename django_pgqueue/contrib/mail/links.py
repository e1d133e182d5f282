"""
Keep a message's links out of its job's errors, which staff can read and which are logged.

A spam filter may quote the link for which it refuses a message, and that link may reset a password. Links to other
sites, such as the provider's explanation, are kept.
"""

import email.policy
import re
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any

from django_pgqueue import Cancel, Fail, Retry, Snooze, Unavailable, sources

from .serialization import KNOWN_ATTRIBUTES, StoredMessage

HOST = re.compile(r"://([\w.-]+)")
# A server may leave out the scheme, or quote the link as an encoded parameter of another.
QUOTED_LINK = r"""(?:(?<![\w.-])|(?<=%2F))(?P<site>(?:{hosts})(?:(?::|%3A)\d+)?)(?:[/?#]|%2F|%3F)[^\s<>"']+"""


class Links:
    """The links of *message*, which are looked for only after a failure."""

    def __init__(self, message: StoredMessage) -> None:
        self._message = message

    def shorten(self, text: str) -> str:
        """Return *text* with only the site of each link to a site that the message links to."""
        if not self._hosts:
            return text
        pattern = QUOTED_LINK.format(hosts="|".join(map(re.escape, self._hosts)))
        return re.sub(pattern, r"\g<site>/...", text, flags=re.IGNORECASE)

    @contextmanager
    def shortening_errors(self) -> Iterator[None]:
        """Replace an exception that quotes a link, as one with a provider's response may, by its shortened text."""
        try:
            yield
        except Exception as error:
            lines = (line for each in sources.exception_chain(error) for line in traceback.format_exception_only(each))
            text = "".join(lines).strip()
            if (shortened := self.shorten(text)) == text:
                raise
            raise _with_text(error, shortened) from None

    @cached_property
    def _hosts(self) -> set[str]:
        attributes = [getattr(self._message, name, None) for name in KNOWN_ATTRIBUTES]
        if (rendered := self._message._rendered) is not None:
            attributes.append(email.message_from_bytes(rendered, policy=email.policy.default))
        return {host for text in _texts_in(attributes) for host in HOST.findall(text)}


def _with_text(error: Exception, text: str) -> Exception:
    """Return an exception that has the same effect on the job as *error*, but only this *text*."""
    if isinstance(error, Retry | Snooze):
        return Retry(error.delay, text) if isinstance(error, Retry) else Snooze(error.delay, text)
    for error_class in (Cancel, Fail, Unavailable, TimeoutError):
        if isinstance(error, error_class):
            return error_class(text)
    return Retry(reason=text)


def _texts_in(value: Any) -> Iterator[str]:
    match value:
        case str():
            yield value
        case dict():
            yield from _texts_in(list(value.values()))
        case list() | tuple():
            for each in value:
                yield from _texts_in(each)
        case email.message.Message():
            for part in value.walk():
                if part.get_content_maintype() == "text":
                    content: Any = part.get_payload(decode=True)
                    yield content.decode("ascii", "replace")
