"""Error messages for code that treats a task as one of Celery's."""

import linecache
import sys
from functools import lru_cache, partial
from itertools import islice
from types import CodeType
from typing import Any, NoReturn

from django_pgqueue.compat import Task

CELERY_ATTRIBUTES = {
    "apply_async": "Write {name}.using(...).enqueue(...).",
    "delay_on_commit": "Write {name}.enqueue(...). The job commits with the current transaction.",
    "apply": "Write {name}.call(...) to run the task now.",
    "retry": "Raise django_pgqueue.Retry.",
    "request": "Use takes_context=True.",
    **dict.fromkeys(["s", "si", "signature"], "To chain jobs, write {name}.using(depends_on=...).enqueue(...)."),
}


class DelayAttribute:
    """
    ``Task.delay``, which is the debounce option, and also the first thing that Celery's users call.

    Programs read the option and compare it with ``None``, so it can't be callable. Only where the source code calls it
    is the value replaced, by a function that raises a more helpful ``TypeError``.
    """

    def __get__(self, task: Task, owner: type | None = None) -> Any:
        if task is None:
            return None
        caller = sys._getframe(1)
        if _is_called(caller.f_code, caller.f_lasti):
            return partial(_refuse_delay, task.name)
        return vars(task)["delay"]

    def __set__(self, task: Task, value: Any) -> None:
        vars(task)["delay"] = value


@lru_cache(maxsize=256)
def _is_called(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at *offset* is the attribute lookup in ``.delay(``."""
    _, line_number, _, end = next(islice(code.co_positions(), offset // 2, None))
    if line_number is None or end is None:
        return False
    line = linecache.getline(code.co_filename, line_number).encode()
    return line[: end + 1].endswith(b".delay(")


def _refuse_delay(name: str, /, *args: Any, **kwargs: Any) -> NoReturn:
    raise TypeError(f"{name}.delay() is Celery's method. Write {name}.enqueue(...).")
