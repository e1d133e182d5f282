"""
Tell what the filters of a queryset of jobs imply, and keep the planner from using them to choose an index.

A filter that isn't recognized implies nothing. That can make a query slower, but never changes its result.
"""

from collections.abc import Callable, Collection, Iterator
from copy import copy
from functools import reduce
from typing import Any, TypeVar

from django.db import connections, models
from django.db.models import expressions, functions, lookups
from django.db.models.sql.where import AND, OR, NothingNode, WhereNode

from django_pgqueue.core.states import LIVE, Status
from django_pgqueue.functions import ClockTimestamp, OwnRowExpression

from .slices import MAX_ID, IdList, has_id

Jobs = TypeVar("Jobs", bound=models.QuerySet)
Values = set[Any] | None  # None if any value is possible

# These add nothing to their operands that an action could change. A subclass may produce any SQL.
_PLAIN_EXPRESSIONS = (
    WhereNode,
    expressions.Col,
    expressions.Value,
    expressions.CombinedExpression,
    expressions.DurationExpression,
    expressions.TemporalSubtraction,
    expressions.ExpressionList,
    expressions.ExpressionWrapper,
    functions.Cast,
    functions.Coalesce,
    functions.Collate,
    functions.Now,
    ClockTimestamp,
)


class WithAttempt(OwnRowExpression, expressions.ExpressionWrapper):
    """A *condition* that a job can meet only if it has a failed attempt that meets the condition *attempt*."""

    def __init__(self, condition: models.Q, attempt: models.Q) -> None:
        super().__init__(condition, models.BooleanField())
        self.attempt = attempt


# What the filters imply


def depends_only_on_own_row(jobs: models.QuerySet) -> bool:
    """Return whether it is certain that no other job decides whether a job is among *jobs*."""
    query = jobs.query
    if query.is_sliced or query.combinator or query.distinct_fields or query.group_by or query.extra_tables:
        return False
    return len(query.alias_map) <= 1 and _is_of_own_row(query.where)


def _is_of_own_row(node: Any) -> bool:
    if isinstance(node, OwnRowExpression | NothingNode):
        return True
    if isinstance(node, list | tuple | set):
        return all(map(_is_of_own_row, node))
    if not hasattr(node, "as_sql"):  # a constant
        return True
    is_from_django = type(node).__module__.startswith("django.")
    if isinstance(node, models.Lookup):
        return is_from_django and _is_of_own_row([node.lhs, node.rhs])
    is_known = type(node) in _PLAIN_EXPRESSIONS or (is_from_django and isinstance(node, models.Transform))
    return is_known and _is_of_own_row(node.get_source_expressions())


def possible_statuses(jobs: models.QuerySet) -> set[str]:
    found = _possible_values(jobs.query.where, lambda node: _statuses(jobs, node))
    return set(Status.values) if found is None else found


def tasks_if_done(jobs: models.QuerySet) -> Values:
    """Return the paths that the done ones among *jobs* can have. The set is empty if none can be done."""

    def paths(node: Any) -> Values:
        if (statuses := _statuses(jobs, node)) is not None and Status.DONE not in statuses:
            return set()
        return _compared_values(jobs, node, "task_path")

    return _possible_values(jobs.query.where, paths)


def names_a_task(jobs: models.QuerySet) -> bool:
    return any(_compared_values(jobs, node, "task_path") for node in jobs.query.where.leaves())


def listed_ids(jobs: models.QuerySet) -> frozenset[int] | None:
    """Return the IDs to which `has_id` has limited *jobs*, if it has."""
    nodes: list[Any] = jobs.query.where.children
    lists = [node.rhs.ids for node in nodes if _is_required_list(jobs, node)]
    return reduce(frozenset.intersection, lists) if lists else None


def required_attempt(jobs: models.QuerySet) -> models.Q | None:
    """Return a condition that one of the failed attempts of each of the *jobs* meets, if there is one."""
    operands = (getattr(node, "lhs", None) for node in _required(jobs.query.where))
    return next((each.attempt for each in operands if isinstance(each, WithAttempt)), None)


def id_bounds(jobs: models.QuerySet) -> tuple[int, int]:
    """Return a range, including its ends, that has the IDs of all *jobs*."""
    lower, upper = [-MAX_ID], [MAX_ID]
    for node in _required(jobs.query.where):
        if _column(jobs, node) == "id":
            match node.lookup_name, node.rhs:
                case "gt" | "gte", int(first):
                    lower.append(first)
                case "lt" | "lte", int(last):
                    upper.append(last)
                case "range", [int(first), int(last)]:
                    lower.append(first)
                    upper.append(last)
    return min(max(lower), MAX_ID), max(min(upper), -MAX_ID)


def has_selective_index(jobs: models.QuerySet) -> bool:
    """Return whether *jobs* are selected by ID, or by a job key or group in the statuses that their indexes have."""
    if not _is_on_postgresql(jobs):  # The table is empty, so the planner needs no help.
        return True

    def is_given(column: str) -> bool:
        def mark(node: Any) -> Values:
            is_equality = isinstance(node, lookups.Exact | lookups.In) and _column(jobs, node) == column
            return set() if is_equality and _is_of_own_row(node) else None

        return _possible_values(jobs.query.where, mark) is not None

    # The planner knows only the statuses that a filter lists.
    statuses = _possible_values(jobs.query.where, lambda node: _compared_values(jobs, node, "status")) or {*Status}
    return (
        is_given("id")
        or (statuses <= {*LIVE} and is_given("task_path") and is_given("job_key"))
        or (statuses <= {*LIVE} - {Status.HELD} and is_given("lane"))
    )


def _is_on_postgresql(jobs: models.QuerySet) -> bool:
    return connections[jobs.db].vendor == "postgresql"


def _possible_values(node: Any, of_condition: Callable[[Any], Values]) -> Values:
    """Combine the values that each lookup or negation in *node* allows."""
    if not isinstance(node, WhereNode) or node.negated:
        return of_condition(node)
    known = [values for child in node.children if (values := _possible_values(child, of_condition)) is not None]
    if not known:
        return None
    if node.connector == AND:
        return set.intersection(*known)
    return set.union(*known) if node.connector == OR and len(known) == len(node.children) else None


def _statuses(jobs: models.QuerySet, node: Any) -> Values:
    """Return the statuses that the lookup or negation *node* allows."""
    if isinstance(node, WhereNode):
        excluded = _compared_values(jobs, node.children[0], "status") if len(node.children) == 1 else None
        return None if excluded is None else set(Status.values) - excluded
    if type(node) is lookups.IsNull and node.rhs is True and _column(jobs, node) == "finished_at":
        return {status.value for status in LIVE}  # by the table's constraint
    return _compared_values(jobs, node, "status")


def _compared_values(jobs: models.QuerySet, node: Any, column: str) -> Values:
    """Return the strings of which the lookup *node* requires *column* to be one."""
    if type(node) not in (lookups.Exact, lookups.In) or _column(jobs, node) != column:
        return None
    values = node.rhs if isinstance(node.rhs, list | tuple) else [node.rhs]
    return set(values) if all(isinstance(each, str) for each in values) else None


def _required(node: Any) -> Iterator[Any]:
    """Yield the lookups that must all be true for *node* to be."""
    if not isinstance(node, WhereNode):
        yield node
    elif node.connector == AND and not node.negated:
        for child in node.children:
            yield from _required(child)


def _column(jobs: models.QuerySet, node: Any) -> str | None:
    """Return the column that *node* compares, if it is a lookup on the job itself rather than a related row."""
    if (
        isinstance(node, models.Lookup)
        and type(node.lhs) is expressions.Col
        and node.lhs.alias == jobs.query.base_table
    ):
        return node.lhs.target.column
    return None


def _is_required_list(jobs: models.QuerySet, node: Any) -> bool:
    is_list = isinstance(getattr(node, "rhs", None), IdList)
    return is_list and any(node is each for each in _required(jobs.query.where))


# Reading by the primary key


def without_status_indexes(jobs: Jobs) -> Jobs:
    """
    Return *jobs* such that no partial index applies.

    If its statistics are stale, the planner takes such an index for empty, and reads all of it for each range of IDs.
    """

    def hide_status(node: Any) -> Any:
        if isinstance(node, WhereNode):
            return WhereNode([hide_status(child) for child in node.children], node.connector, node.negated)
        if _compared_values(jobs, node, "status") is not None:
            node = copy(node)
            node.lhs = functions.Collate(node.lhs, "C")
        return node

    jobs = jobs.all()
    if _is_on_postgresql(jobs):
        jobs.query.where = hide_status(jobs.query.where)
    return jobs


def by_ids(jobs: Jobs, ids: Collection[int]) -> Jobs:
    """
    Return those of *jobs* that have one of the *ids*, such that exactly those rows are read.

    Don't filter the result by status or ID. The planner could then compare each row of another index with every ID.
    """
    jobs = without_status_indexes(jobs)
    if (listed := listed_ids(jobs)) is not None:
        ids = listed.intersection(ids)
        jobs.query.where.children = [node for node in jobs.query.where.children if not _is_required_list(jobs, node)]
    if not ids:
        return jobs.none()
    if has_selective_index(jobs) or not depends_only_on_own_row(jobs):  # To plan a join, the number of IDs matters.
        return jobs.filter(has_id(ids))
    # The planner expects ten elements in such an array, so it never prefers to scan the table.
    return jobs.filter(_IsAnyOf("pk", IdList(frozenset(ids))))


class _IsAnyOf(OwnRowExpression, models.Func):
    template = "%(expressions)s)"
    arg_joiner = " = ANY(ARRAY"
    output_field = models.BooleanField()
