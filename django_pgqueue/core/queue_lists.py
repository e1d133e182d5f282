"""
Show ``--queue a,b`` as two queues.

Without QUEUES, `parse_queue_names` keeps "a,b" beside its parts. Claims and JSON output need it, but readers don't.
"""

from typing import Any

from .backends import our_backends
from .queues import Queues


def describe_queues(worker: Any) -> str:
    """Return the queues of a `Worker` for people to read."""
    if worker.serves is None or "," not in worker.queues:
        return worker.queues
    return str(shown_queues(Queues.of(worker.serves), worker.backend))


def shown_queues(queues: Queues, backend_alias: str | None) -> Queues:
    """Return *queues* without the names that only list others."""
    if any(backend.alias == backend_alias and backend.queues for backend in our_backends()):
        return queues
    return Queues(_without_lists(queues.named), _without_lists(queues.excluded))


def _without_lists(names: tuple[str, ...]) -> tuple[str, ...]:
    def is_list(name: str) -> bool:
        parts = {part.strip() for part in name.split(",")} - {""}
        return "," in name and bool(parts) and parts.issubset(names)

    return tuple(name for name in names if not is_list(name))
