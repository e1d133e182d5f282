"""
Convert task arguments and results between Python and ``jsonb``.

Django's rules apply (``django.utils.json.normalize_json``): mappings, sequences and UTF-8 ``bytes`` are accepted. Lazy
translations are stored in the active language, as ``DjangoJSONEncoder`` does. Values that JSON or PostgreSQL cannot
store are rejected: NaN, infinity, NUL, lone surrogates, non-string keys, and excessive integers, depth or size.
Validation runs before any SQL, so an error leaves the caller's transaction usable.

Accepted values round-trip with two exceptions. ``jsonb`` stores numbers as decimals, so a float of 1e16 or more comes
back as an integer, and it does not preserve the order of keys.
"""

import inspect
import json
import math
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from django.utils.functional import Promise

MAX_JSON_BYTES = 1_048_576
MAX_DEPTH = 100
MAX_INTEGER_BITS = 10_000  # Python refuses to print more than 4,300 digits

_CONTEXT = object()  # placeholder for the context argument when a call is bound
_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)

# Given an option, json.dumps() creates an encoder for each call, which would slow enqueue_many() by about a fifth.
_encode = json.JSONEncoder(ensure_ascii=False).encode


def encode_call(
    function: Callable[..., Any], takes_context: bool, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[str, str]:
    """Return *args* as a JSON array and *kwargs* as a JSON object. See `normalize_call` for the exceptions."""
    return dump_arguments(function, *normalize_call(function, takes_context, args, kwargs))


def normalize_call(
    function: Callable[..., Any], takes_context: bool, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """
    Return copies of *args* and *kwargs* that contain only JSON types, as the task will receive them.

    Raises ``TypeError`` if the call does not match the signature of *function* or contains an unsupported type, and
    ``ValueError`` for an unsupported value. The message names the argument.
    """
    signature = _get_signature(function, takes_context)
    if kwargs or not signature.min_positional <= len(args) <= signature.max_positional:
        signature.check(args, kwargs)
    name = function.__qualname__
    array = [
        value if _is_simple(value) else _normalize(value, f"Argument {signature.describe_argument(index)} of {name}()")
        for index, value in enumerate(args)
    ]
    members = {}
    for key, value in kwargs.items():
        plain_key = _normalize_string(key, f"The name of an argument of {name}()")
        members[plain_key] = _normalize(value, f"Argument {key!r} of {name}()")
    return array, members


def dump_arguments(function: Callable[..., Any], array: list[Any], members: dict[str, Any]) -> tuple[str, str]:
    """Serialize the result of `normalize_call`. Raises ``ValueError`` if it exceeds MAX_JSON_BYTES."""
    args, kwargs = _encode(array), _encode(members) if members else "{}"
    if (size := len(args.encode()) + len(kwargs.encode())) > MAX_JSON_BYTES:
        raise ValueError(
            f"The arguments of {function.__qualname__}() take {size:,} bytes as JSON, more than the limit of "
            f"{MAX_JSON_BYTES:,}. Store the data elsewhere and pass its key."
        )
    return args, kwargs


def encode_result(value: Any) -> str | None:
    """
    Return a task's return value as JSON, or ``None`` for ``None``.

    Raises ``TypeError`` or ``ValueError`` like `encode_call`.
    """
    if value is None:
        return None
    text = _encode(_normalize(value, "The return value"))
    if (size := len(text.encode())) > MAX_JSON_BYTES:
        raise ValueError(f"The return value takes {size:,} bytes as JSON, more than the limit of {MAX_JSON_BYTES:,}.")
    return text


def decode_call(args: str, kwargs: str) -> tuple[list[Any], dict[str, Any]]:
    """
    Parse the JSON of a job's *args* and *kwargs*.

    Raises ``ValueError`` if the row was edited to contain something that could not have been enqueued.
    """
    try:
        array, members = json.loads(args), json.loads(kwargs)
    except RecursionError:
        raise ValueError("The stored arguments are invalid: they are nested too deeply.") from None
    return validate_stored_call(array, members)


def validate_stored_call(array: Any, members: Any) -> tuple[list[Any], dict[str, Any]]:
    """Validate and return arguments that were read from a row. Raises ``ValueError`` like `decode_call`."""
    if not isinstance(array, list) or not isinstance(members, dict):
        raise ValueError(
            f"The stored arguments are invalid: args must be a JSON array and kwargs an object, "
            f"not {type(array).__name__} and {type(members).__name__}."
        )
    name = "A stored argument"
    args = [_normalize(value, name) for value in array]
    return args, {key: _normalize(value, name) for key, value in members.items()}


def check_call(
    function: Callable[..., Any], takes_context: bool, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Raise ``TypeError`` unless the arguments match the signature of *function*. Their values are ignored."""
    _get_signature(function, takes_context).check(args, kwargs)


class _Signature:
    """
    The signature of a task function, without its context parameter.

    A call with *min_positional* to *max_positional* arguments and no keywords is valid, which saves the slower `check`.
    """

    def __init__(self, function: Callable[..., Any], takes_context: bool) -> None:
        # Inspect the function that will be called, not one that it wraps.
        self._signature = inspect.signature(function, follow_wrapped=False)
        self._function_name = function.__qualname__
        self._context = (_CONTEXT,) if takes_context else ()
        parameters = self._signature.parameters.values()
        positional = [parameter for parameter in parameters if parameter.kind in _POSITIONAL][len(self._context) :]
        self._names = [parameter.name for parameter in positional]
        self.min_positional = sum(parameter.default is parameter.empty for parameter in positional)
        self.max_positional = len(positional)
        if any(p.kind is p.KEYWORD_ONLY and p.default is p.empty for p in parameters):
            self.max_positional = -1

    def check(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise ``TypeError`` unless the function can be called with these arguments."""
        try:
            self._signature.bind(*self._context, *args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self._function_name}() cannot be called with these arguments: {error}.") from None

    def arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call by name, including defaults."""
        call = self._signature.bind(*self._context, *args, **kwargs)
        call.apply_defaults()
        return call.arguments

    def describe_argument(self, index: int) -> str:
        """Return the quoted name of the positional argument at *index*, or its number if it has no name."""
        return repr(self._names[index]) if index < len(self._names) else str(index + 1)


_get_signature = lru_cache(maxsize=4096)(_Signature)


def bind_arguments(
    function: Callable[..., Any], takes_context: bool, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the arguments of a normalized call by name, including defaults."""
    return _get_signature(function, takes_context).arguments(args, kwargs)


def _is_simple(value: Any) -> bool:
    """Return whether *value* can be stored unchanged. This fast check covers most arguments."""
    kind = type(value)
    if kind is int:
        return -(2**63) < value < 2**63
    if kind is str:
        return value.isascii() and "\x00" not in value
    return kind is bool or value is None


def _normalize(value: Any, name: str, depth: int = 0) -> Any:
    if _is_simple(value):
        return value
    if isinstance(value, str):
        return _normalize_string(value, name)
    if isinstance(value, int):
        if value.bit_length() > MAX_INTEGER_BITS:
            raise ValueError(f"{name} contains an integer of more than {MAX_INTEGER_BITS:,} bits.")
        return int(value)
    if isinstance(value, float):
        if not math.isfinite(value):
            raise ValueError(f"{name} contains {value}, which JSON cannot represent.")
        return float(value)
    if depth >= MAX_DEPTH:
        raise ValueError(f"{name} is nested more than {MAX_DEPTH} levels deep.")
    if isinstance(value, bytes):
        try:
            return _normalize_string(value.decode("utf-8"), name)
        except UnicodeDecodeError:
            raise ValueError(f"{name} contains bytes that are not valid UTF-8.") from None
    if isinstance(value, Mapping):
        return {_normalize_key(key, name): _normalize(item, name, depth + 1) for key, item in value.items()}
    if isinstance(value, Sequence):
        return [_normalize(item, name, depth + 1) for item in value]
    if isinstance(value, Promise):
        return _normalize_string(str(value), name)
    raise TypeError(
        f"{name} contains a value of type {type(value).__qualname__}, which cannot be stored as JSON. "
        "Use a primary key or a string instead."
    )


def _normalize_key(key: Any, name: str) -> str:
    if isinstance(key, Promise):
        key = str(key)
    if not isinstance(key, str):
        raise TypeError(f"{name} has the key {key!r}; the keys of a mapping must be strings.")
    return _normalize_string(key, name)


def _normalize_string(text: str, name: str) -> str:
    text = str.__str__(text)  # convert subclasses such as StrEnum to str
    if "\x00" in text:
        raise ValueError(f"{name} contains a NUL character, which PostgreSQL cannot store.")
    if not text.isascii():
        try:
            text.encode("utf-8")
        except UnicodeEncodeError:
            raise ValueError(f"{name} contains a lone surrogate, which UTF-8 cannot encode.") from None
    return text
