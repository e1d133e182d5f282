"""Labels and messages for the job actions: buttons, confirmation pages, results and history entries."""

from typing import Any, NamedTuple

from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext_lazy

from django_pgqueue.core.states import Status
from django_pgqueue.db import actions


class ActionLabels(NamedTuple):
    """
    The labels and messages of one action.

    *name* is the name of the action's method on the queryset, the job and the admin class. *done*, *skipped* and
    *running* take a ``count``: the number of jobs that were changed, skipped because of their status, or running when
    they were changed. The ``*_one`` variants describe a single job and take its ``id``.
    """

    name: str
    permission: str
    from_statuses: tuple[Status, ...]
    button: Any
    title: Any
    description: Any
    done: Any
    done_one: Any
    skipped: Any
    skipped_one: Any
    history: Any
    running: Any = None
    running_one: Any = None


REQUEUE = ActionLabels(
    name="requeue",
    permission="requeue",
    from_statuses=actions.REQUEUE.from_statuses,
    button=_("Requeue"),
    title=_("Requeue jobs"),
    description=_(
        "Failed and cancelled jobs return to their queue immediately, with their attempt count reset. Their tasks "
        "run again from the beginning."
    ),
    done=ngettext_lazy("%(count)d job was requeued.", "%(count)d jobs were requeued.", "count"),
    done_one=_("Job %(id)d was requeued."),
    skipped=ngettext_lazy(
        "%(count)d job was skipped because it is neither failed nor cancelled.",
        "%(count)d jobs were skipped because they are neither failed nor cancelled.",
        "count",
    ),
    skipped_one=_("Job %(id)d was skipped because it is neither failed nor cancelled."),
    history=_("Requeued."),
)
HOLD = ActionLabels(
    name="hold",
    permission="hold",
    from_statuses=actions.HOLD.from_statuses,
    button=_("Hold"),
    title=_("Hold jobs"),
    description=_("Pending and blocked jobs are put on hold. Workers do not run them until you unhold them."),
    done=ngettext_lazy("%(count)d job is held.", "%(count)d jobs are held.", "count"),
    done_one=_("Job %(id)d is held."),
    skipped=ngettext_lazy(
        "%(count)d job was skipped because it is neither pending nor blocked.",
        "%(count)d jobs were skipped because they are neither pending nor blocked.",
        "count",
    ),
    skipped_one=_("Job %(id)d was skipped because it is neither pending nor blocked."),
    history=_("Held."),
)
UNHOLD = ActionLabels(
    name="unhold",
    permission="hold",
    from_statuses=actions.UNHOLD.from_statuses,
    button=_("Unhold"),
    title=_("Unhold jobs"),
    description=_("Held jobs become pending again, and run when they are due."),
    done=ngettext_lazy("%(count)d job is no longer held.", "%(count)d jobs are no longer held.", "count"),
    done_one=_("Job %(id)d is no longer held."),
    skipped=ngettext_lazy(
        "%(count)d job was skipped because it is not held.",
        "%(count)d jobs were skipped because they are not held.",
        "count",
    ),
    skipped_one=_("Job %(id)d was skipped because it is not held."),
    history=_("Unheld."),
)
CANCEL = ActionLabels(
    name="cancel",
    permission="cancel",
    from_statuses=actions.CANCEL.from_statuses,
    button=_("Cancel job"),
    title=_("Cancel jobs"),
    description=_(
        "Waiting jobs will not run, and running jobs are interrupted. Changes that a task has already made are "
        "rolled back only if it is atomic. Cancelled jobs can be requeued."
    ),
    done=ngettext_lazy("%(count)d job was cancelled.", "%(count)d jobs were cancelled.", "count"),
    done_one=_("Job %(id)d was cancelled."),
    skipped=ngettext_lazy(
        "%(count)d job was skipped because it has already finished.",
        "%(count)d jobs were skipped because they have already finished.",
        "count",
    ),
    skipped_one=_("Job %(id)d was skipped because it has already finished."),
    history=_("Cancelled."),
    running=ngettext_lazy(
        "%(count)d of them was running; its task is being stopped.",
        "%(count)d of them were running; their tasks are being stopped.",
        "count",
    ),
    running_one=_("Job %(id)d was running. It was cancelled, and its task is being stopped."),
)
START_ANYWAY = ActionLabels(
    name="start_anyway",
    permission="start",
    from_statuses=actions.START_ANYWAY.from_statuses,
    button=_("Start now anyway"),
    title=_("Start jobs anyway"),
    description=_(
        "Blocked jobs become pending immediately. They may run out of order or exceed their concurrency or rate limit."
    ),
    done=ngettext_lazy("%(count)d job was unblocked.", "%(count)d jobs were unblocked.", "count"),
    done_one=_("Job %(id)d was unblocked."),
    skipped=ngettext_lazy(
        "%(count)d job was skipped because it is not blocked.",
        "%(count)d jobs were skipped because they are not blocked.",
        "count",
    ),
    skipped_one=_("Job %(id)d was skipped because it is not blocked."),
    history=_("Started anyway."),
)
DISCARD = ActionLabels(
    name="discard",
    permission="discard",
    from_statuses=actions.DISCARD.from_statuses,
    button=_("Discard"),
    title=_("Discard dead letters"),
    description=_("Failed jobs are deleted, with their attempts. This cannot be undone."),
    done=ngettext_lazy("%(count)d job was discarded.", "%(count)d jobs were discarded.", "count"),
    done_one=_("Job %(id)d was discarded."),
    skipped=ngettext_lazy(
        "%(count)d job was skipped because it has not failed.",
        "%(count)d jobs were skipped because they have not failed.",
        "count",
    ),
    skipped_one=_("Job %(id)d was skipped because it has not failed."),
    history=_("Discarded."),
)
ACTIONS = {action.name: action for action in (REQUEUE, HOLD, UNHOLD, START_ANYWAY, CANCEL, DISCARD)}

BUSY_ONE = _("Job %(id)d is locked by another transaction. Try again.")
BUSY = ngettext_lazy(
    "%(count)d job is locked by another transaction. Try again.",
    "%(count)d jobs are locked by other transactions. Try again.",
    "count",
)
REFERENCED = _("The jobs could not be discarded because another table references them.")
KEY_HELD_ONE = _(
    "Job %(id)d was skipped because an unfinished job has the same key, “%(job_key)s”. Wait for that job to finish "
    "or cancel it, then try again."
)
KEY_HELD = ngettext_lazy(
    "%(count)d job was skipped because an unfinished or just requeued job has the same key.",
    "%(count)d jobs were skipped because unfinished or just requeued jobs have the same keys.",
    "count",
)
