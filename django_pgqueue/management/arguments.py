"""Argument types for the commands, based on the parsers in `core.parsing`."""

import argparse
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from django.core.management.base import CommandParser

T = TypeVar("T")


def parsed_by(parse: Callable[..., T], **options: Any) -> Callable[[str], T]:
    """Return an argument type that calls *parse* with *options*. argparse would replace a ValueError's message."""

    def convert(text: str) -> T:
        try:
            return parse(text, "the value", **options)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from error

    return convert


def add_option(
    parser: CommandParser, flag: str, convert: Callable[[str], Any], *, default: Any = None, **details: Any
) -> None:
    """Add an option for which an empty value, as from an unset environment variable, selects the *default*."""
    parser.add_argument(flag, type=lambda text: convert(text) if text.strip() else default, default=default, **details)


class Merge(argparse.Action):
    """Concatenates the lists, or merges the dictionaries, of an option that is given several times."""

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        earlier = getattr(namespace, self.dest)
        if earlier is None:
            setattr(namespace, self.dest, values)
        elif values is not None:
            setattr(namespace, self.dest, earlier | values if isinstance(values, dict) else earlier + values)


def as_list(value: str | Iterable[str] | None) -> list[str]:
    """Return the values of a repeatable option. ``call_command()`` passes a keyword argument on unchanged."""
    return [value] if isinstance(value, str) else list(value or ())
