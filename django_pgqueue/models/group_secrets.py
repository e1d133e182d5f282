"""
Tell from the tasks' code which part of a concurrency group's name may be a secret, for a group that has no job.

The name is attributed to the keys whose fixed beginning matches most of it. A key that a function or ``using()``
provides has no fixed beginning, and may contain any argument.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from string import Formatter

from django.tasks.base import Task

from django_pgqueue import registry
from django_pgqueue.core.keys import CallKey, has_concurrency_group
from django_pgqueue.core.masking import MASK, Masker
from django_pgqueue.core.task_options import options_of

from .calls import parameters_of
from .task_paths import task_paths


def possible_secret(name: str) -> str:
    """Return the end of the group's *name* that may contain a secret, or ""."""
    kind, _, key = name.partition(":")
    matches = [(len(start), is_secret) for start, is_secret in _declared_keys(kind) if key.startswith(start)]
    length, is_secret = max(matches, default=(0, False))
    return key[length:] if is_secret else ""


def _declared_keys(kind: str) -> Iterator[tuple[str, bool]]:
    """Yield how each task's keys of this *kind* begin, and whether they may have an argument that is masked."""
    for task in _tasks_with_groups(task_paths()):
        options = options_of(task)
        if kind != ("limit" if options.order_key is None else "order"):
            continue
        key: object = options.order_key or options.limit_key
        if isinstance(key, str):
            yield key, False
        elif isinstance(key, CallKey) and isinstance(key.source, str):
            yield _fixed_beginning(key.source), _masks_any(task, key.fields)
        else:
            yield "", _masks_any(task, parameters_of(task.func, task.takes_context).names)


@lru_cache(maxsize=1)
def _tasks_with_groups(paths: frozenset[str]) -> list[Task]:
    tasks = []
    for path in paths:
        with suppress(registry.UnknownTask):
            tasks.append(registry.find(path))
    return list(filter(has_concurrency_group, tasks))


def _fixed_beginning(template: str) -> str:
    beginning = ""
    for text, field, _, _ in Formatter().parse(template):
        beginning += text
        if field is not None:
            break
    return beginning


def _masks_any(task: Task, parameters: tuple[str, ...]) -> bool:
    masker = Masker(task.func)
    return any(masker.mask_argument(None, name) is MASK for name in parameters)
