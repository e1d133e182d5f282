"""Choose how the jobs of a queryset are found."""

from enum import Enum, auto

from django.db import connections, models

from django_pgqueue.core.states import Status
from django_pgqueue.db import done_jobs

from .analysis import Analysis
from .table import run_with, whole_table

MAX_TASKS = 50  # Each step reads the index of done jobs once for each.


class Strategy(Enum):
    """See `choose`."""

    LAST_FAILED = auto()
    DEAD_LETTERS = auto()
    ID_LIST = auto()
    ID = auto()
    KEY = auto()
    STATUS = auto()
    ERROR = auto()
    PROJECTS_INDEX = auto()
    TASK = auto()
    TABLE = auto()

    @property
    def has_candidates(self) -> bool:
        """Whether `Reader.candidates` applies. Otherwise the planner gets the filters with a limit or a range."""
        return self not in (Strategy.ID, Strategy.KEY, Strategy.PROJECTS_INDEX, Strategy.TABLE)


def choose(
    analysis: Analysis, *, first_read: models.QuerySet | None = None, only_newest: bool = False, is_timed: bool = False
) -> Strategy:
    """
    Return the first strategy that applies.

    ==============  ===================================================  ============================================
    Strategy        Applies if                                           Reads
    ==============  ===================================================  ============================================
    LAST_FAILED     *only_newest* dead letters are searched by error     A slice of their index, by time of failure
    DEAD_LETTERS    A timed search of dead letters by error              Like STATUS, but the errors step by step
    TABLE           *only_newest* jobs are searched, and no task named   Slices of the table, rather than the backlog
    ID_LIST         `has_id` lists the IDs, as after a text search       Those rows
    ID              ``pk=`` or ``pk__in=``                               The primary key
    KEY             Live statuses, and a task and job key or a group     The index of keys or groups
    STATUS          No job can be done                                   The indexes of the statuses, once
    ERROR           The last error is given (`with_last_error`)          The failed attempts, in the order of jobs
    PROJECTS_INDEX  The plan for *first_read* uses the project's index   That index
    TASK            Done jobs have one of at most MAX_TASKS tasks, and   Like STATUS, and those tasks' entries in
                    ``migrate`` has built ``pgqueue_job_done``           ``pgqueue_job_done``
    TABLE           Otherwise                                            The table, in the order of the IDs
    ==============  ===================================================  ============================================

    Actions and ``pgqueue list`` pass *first_read*, and the admin's lists pass *only_newest* until the user searches on.
    Then they are timed, and so is a confirmation's count by error.
    """
    is_by_error = analysis.filters_by_error and analysis.statuses <= {Status.FAILED} and not analysis.is_selective
    if is_by_error and (only_newest or is_timed):
        return Strategy.LAST_FAILED if only_newest else Strategy.DEAD_LETTERS
    if only_newest and not analysis.names_a_task:
        return Strategy.TABLE
    if analysis.listed_ids is not None:
        return Strategy.ID_LIST
    if analysis.gives_ids:
        return Strategy.ID
    if analysis.gives_key:
        return Strategy.KEY
    if Status.DONE not in analysis.statuses or analysis.done_tasks == frozenset():
        return Strategy.STATUS
    if analysis.attempt is not None:
        return Strategy.ERROR
    has_few_tasks = analysis.done_tasks is not None and len(analysis.done_tasks) <= MAX_TASKS
    needs_indexes = has_few_tasks or first_read is not None
    indexes = done_jobs.indexes(connections[analysis.jobs.db]) if needs_indexes else set()
    if first_read is not None and _uses_projects_index(first_read, indexes):
        return Strategy.PROJECTS_INDEX
    return Strategy.TASK if has_few_tasks and done_jobs.INDEX in indexes else Strategy.TABLE


def _uses_projects_index(jobs: models.QuerySet, indexes: set[str]) -> bool:
    model = whole_table(jobs).model._meta
    added = indexes - {each.name for each in (*model.indexes, *model.constraints)}
    plan = run_with("EXPLAIN (FORMAT YAML) {}", jobs.values("pk")) if added else None
    return plan is not None and any(f'Index Name: "{name}"' in plan[0] for name in added)
