"""
Look through the decorators between ``@task`` and its function.

A few are known to pass their arguments on. Any other may add or remove some, so the signature below it is only a hint.
"""

from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any

MAX_LAYERS = 100  # __wrapped__ may form a cycle

# The decorators that pass their arguments on, each with the variable in which its wrapper holds the function.
_PASSING_ON = {
    "contextlib.ContextDecorator": "func",  # such as transaction.atomic, and those of @contextmanager
    "contextlib.AsyncContextDecorator": "func",
    "django_pgqueue.messaging.consuming._ConsumeOnce": "function",
}


def called_function(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return *function* without those of its outer decorators that are known to pass their arguments on."""
    if _marks_sensitive_variables(function):
        return called_function(function.__wrapped__)  # type: ignore[attr-defined]
    inner = _receiver_of(function)
    # A proxy, such as wrapt's, reports the signature of the function that it wraps, whatever it accepts itself.
    if type(inner) is not FunctionType or hasattr(function, "__signature__"):
        return function
    return called_function(inner)


def hiding_decorator(function: Callable[..., Any]) -> str | None:
    """Return the name of the outermost decorator of *function* that may change its arguments, if it has one."""
    called = called_function(function)
    *_, innermost = wrapped_functions(function)
    return None if called is innermost else _decorator_name(_receiver_of(called) or called)


def _marks_sensitive_variables(wrapper: Any) -> bool:
    return getattr(getattr(wrapper, "__code__", None), "co_name", None) == "sensitive_variables_wrapper"


def _receiver_of(wrapper: Any) -> Callable[..., Any] | None:
    """Return the function to which *wrapper* passes its arguments, if it is known to do so."""
    if (variable := _PASSING_ON.get(_decorator_name(wrapper))) is None:
        return None
    # Not __wrapped__, which another decorator overwrites if its own wrapper has @wraps above @transaction.atomic.
    cells = dict(zip(wrapper.__code__.co_freevars, wrapper.__closure__ or (), strict=True))
    return cells[variable].cell_contents if variable in cells else None


def _decorator_name(wrapper: Any) -> str:
    """Return the path of the function or class that has created *wrapper*, whose name ``wraps()`` has replaced."""
    if type(wrapper) is not FunctionType:
        return type(wrapper).__qualname__
    name = wrapper.__code__.co_qualname.partition(".<locals>")[0].removesuffix(".__call__")
    return f"{wrapper.__globals__.get('__name__')}.{name}"


def wrapped_functions(function: Callable[..., Any] | None) -> Iterator[Callable[..., Any]]:
    """Yield *function*, then the function that it decorates, and so on."""
    for _layer in range(MAX_LAYERS):
        if function is None:
            return
        yield function
        function = getattr(function, "__wrapped__", None)
