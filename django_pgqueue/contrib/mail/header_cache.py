"""
Parse the headers that the messages of a mailing have in common only once.

Building the MIME message is the largest cost of sending it. Python parses every header into an immutable object, and
also defines a new class each time that it looks at one.
"""

from collections.abc import Callable
from email.headerregistry import HeaderRegistry
from email.message import Message
from functools import lru_cache
from typing import Any

MAX_HEADERS, MAX_VALUE_CHARS = 64, 500  # These bound the cache's memory.


def build[T: Message](make_message: Callable[..., T], policy: Any) -> T:
    """Return the same as ``make_message(policy=policy)``."""
    if type(getattr(policy, "header_factory", None)) is not HeaderRegistry:
        return make_message(policy=policy)
    caching = _caching_clone(policy)
    message = make_message(policy=caching)
    for part in message.walk():
        if part.policy is caching:  # An attachment may have its own.
            part.policy = policy
    return message


@lru_cache(maxsize=8)
def _caching_clone(policy: Any) -> Any:
    return policy.clone(header_factory=_CachingRegistry(policy.header_factory))


class _CachingRegistry:
    def __init__(self, registry: HeaderRegistry) -> None:
        self._class_of = lru_cache(MAX_HEADERS)(registry.__getitem__)
        self._parse_once = lru_cache(MAX_HEADERS)(self._parse)

    def __getitem__(self, name: str) -> Any:
        return self._class_of(name)

    def __call__(self, name: str, value: Any) -> Any:
        is_small_text = type(value) is str and len(value) <= MAX_VALUE_CHARS
        return self._parse_once(name, value) if is_small_text else self._parse(name, value)

    def _parse(self, name: str, value: Any) -> Any:
        return self._class_of(name)(name, value)
