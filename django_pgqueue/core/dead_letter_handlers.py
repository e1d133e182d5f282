"""
A *handler* is the task that ``on_dead_letter`` names. It gets the arguments of each job that becomes a dead letter.

A job stores its handler in the column *on_dead_letter*, from which a trigger enqueues it in the transaction that fails
the job (``sql/dead_letter_handlers_2.sql``). An attempt corrects that column if the deployed code names another
handler or none. That also covers jobs that were enqueued without one. The two jobs refer to each other in
*handler_job_id* and *dead_letter*. If the database refuses the handler's job, it waits as a deferred call.

A handler must neither report a failure that a requeue has undone, nor leave its own work half done. So after its job
is requeued, it runs only if it may already have done something. Each attempt checks that just before the call
(`db.dead_letter_handlers`). Two columns of the handler's job record it, and no action resets them:

- *clean_claim_at* equals *claimed_at* until the handler is called outside a transaction. Each claim advances both, and
  such a call clears it for good. A worker of 0.23.0 records no calls, but its claim makes the two differ as well.
- *effect_ids* lists the effects that an atomic handler has begun, because they outlast its rollback.
"""

import json
import sys
from contextlib import suppress
from dataclasses import dataclass, fields
from inspect import Parameter
from typing import Any

from django.tasks.base import Task

from .masking import ALL, sensitive_variables_of
from .serialization import layer_signatures
from .task_options import TaskWithOptions, options_of

# Each could drop or reorder a handler's jobs, or make them loop.
REFUSED_OPTIONS = ("on_dead_letter", "job_key", "order_key", "expires")
STOPPED_TEXT = "was requeued before this handler"  # part of the last error of a handler that a requeue has stopped


@dataclass(frozen=True)
class DeadLetter:
    """
    The failure that a handler reacts to: the job, its *metadata* as last saved, and its last error.

    It stays the same if the job is requeued or discarded. The *message* isn't masked.
    """

    job_id: int
    task_path: str
    metadata: dict[str, Any]
    error_class: str = ""
    message: str = ""

    @classmethod
    def from_json(cls, text: str | None) -> DeadLetter | None:
        """Read a job's column, which can be edited."""
        with suppress(ValueError, RecursionError):
            stored = json.loads(text or "null")
            if isinstance(stored, dict) and type(stored.get("job_id")) is int:
                defaults: dict[str, Any] = {"task_path": "", "metadata": {}}
                return cls(**defaults | {each.name: stored[each.name] for each in fields(cls) if each.name in stored})
        return None


def stored_handler(task: object, default_max_attempts: int) -> dict[str, Any] | None:
    """Return the column *on_dead_letter* for the jobs of *task*."""
    if (handler := options_of(task).on_dead_letter) is None:
        return None
    return {
        "task_path": handler.module_path,
        "queue_name": handler.queue_name,
        "priority": handler.priority,
        "max_attempts": options_of(handler).max_attempts or default_max_attempts,
    }


def validate(task: TaskWithOptions) -> None:
    """Raise ``ValueError`` unless the handler of *task* can take every call of it, and hides the same secrets."""
    if (handler := task.on_dead_letter) is None:
        return
    if not isinstance(handler, Task) or handler.module_path == task.module_path:
        raise ValueError(f"on_dead_letter must be another task, not {handler!r:.80}.")
    name = f"its handler {handler.name}()"
    defined: object = getattr(sys.modules.get(handler.func.__module__), handler.name, None)
    if defined is not handler:
        raise ValueError(f"{name} must be the task that its module defines. Give it options there, not with using().")
    if handler.backend != task.backend:
        raise ValueError(f"{name} must have the same backend.")
    if refused := [option for option in REFUSED_OPTIONS if getattr(options_of(handler), option) is not None]:
        raise ValueError(f"{name} cannot have {refused[0]}. Let it enqueue a task that does.")
    own, its = _parameters(task), _parameters(handler)
    if own != its:  # Masking and erasure need the arguments' names.
        raise ValueError(f"{name} must have the same parameters and defaults: ({', '.join(map(str, own))}).")
    if shown := sensitive_variables_of(task.func) - sensitive_variables_of(handler.func):
        names = "" if ALL in shown else ", ".join(map(repr, sorted(shown)))
        raise ValueError(f"{name} needs @sensitive_variables({names}), or the admin could show secrets.")


def _parameters(task: Task) -> list[Parameter]:
    """Return the parameters by which a call is masked: those of the outermost function that names any."""
    parameters: list[Parameter] = []
    for signature in layer_signatures(task.func):
        parameters = [each.replace(annotation=Parameter.empty) for each in signature.parameters.values()]
        if task.takes_context and parameters and parameters[0].kind < Parameter.VAR_POSITIONAL:
            del parameters[0]
        if parameters and parameters[0].kind < Parameter.VAR_POSITIONAL:
            break
    return parameters
