"""
The search of one request for the job list: how far it goes, and what it has found so far.

Django builds a list by calling the filters, ``get_search_results()`` and ``get_paginator()`` in turn, and builds it
again for an action. These hooks have only the request in common, so each gets the same `JobSearch` from it.
"""

from dataclasses import dataclass, replace
from typing import NamedTuple, Self

from django.db import models
from django.http import HttpRequest

from django_pgqueue.core.formatting import format_count
from django_pgqueue.core.states import Status
from django_pgqueue.models.finding.analysis import analyze
from django_pgqueue.models.finding.lists import EVERYWHERE, Reach, SearchResult
from django_pgqueue.models.finding.table import MAX_ID
from django_pgqueue.models.search import Search, is_id
from django_pgqueue.models.statuses import IndexRange, index_ranges

from .action_labels import ACTIONS, TOO_MANY_MATCHES, TOO_MANY_TO_SEARCH, ActionLabels
from .selection import selected_ids, selects_across

EVERYWHERE_VAR = "everywhere"  # query parameter: search all jobs, not only the newest
OLDER_VAR = "older"  # query parameter: search for a limited time, going back from this ID or else from the newest job
SEARCH_SECONDS = 5.0  # with OLDER_VAR
ACTION_SEARCH_SECONDS = 15.0  # for an action on all matches of such a search
MAX_CHANGED_MATCHES = 100_000  # of a text search, whose IDs are kept in memory


class TextSearch(NamedTuple):
    """A search for *term* in *jobs*. If it *is_indexed*, an index narrows them to so few that all can be read."""

    term: Search
    jobs: models.QuerySet
    is_indexed: bool

    def among(self, **filters: object) -> Self:
        return self._replace(jobs=self.jobs.filter(**filters))

    def find(self, limit: int, reach: Reach) -> SearchResult:
        if self.is_indexed:
            return SearchResult(self.term.ids_in(self.jobs, limit))
        return self.term.first_ids(self.jobs, limit, reach)


@dataclass
class JobSearch:
    request: HttpRequest
    likely_last_id: int | None = None  # where a search of past dates begins
    matches: SearchResult | None = None  # of the text in the search box, after `find_matches`
    _status_ranges: list[IndexRange] | None = None

    @classmethod
    def of(cls, request: HttpRequest) -> Self:
        """Return the search of *request*. A copy of a request may have other parameters, so it gets a copy of that."""
        search = getattr(request, "_pgqueue_search", None) or cls(request)
        if search.request is not request:
            search = replace(search, request=request)
        vars(request)["_pgqueue_search"] = search
        return search

    @property
    def is_everywhere(self) -> bool:
        return EVERYWHERE_VAR in self.request.GET

    @property
    def is_timed(self) -> bool:
        return OLDER_VAR in self.request.GET

    @property
    def reach(self) -> Reach:
        """How far the list searches. Django also builds one for an action, but doesn't show it."""
        if not self._is_for_action:
            if self.is_everywhere:
                return EVERYWHERE
            if (start := self.request.GET.get(OLDER_VAR)) is not None:
                return Reach(True, SEARCH_SECONDS, int(start) if is_id(start) and int(start) < MAX_ID else None)
        return Reach(likely_last_id=self.likely_last_id)

    def status_ranges(self, using: str) -> list[IndexRange]:
        """Return the index ranges of the listed status, if any. They are read only once."""
        if self._status_ranges is None:
            status = self.request.GET.get("status")
            self._status_ranges = [] if status is None else index_ranges(status, using)
        return self._status_ranges

    def find_matches(self, text: TextSearch, list_limit: int) -> SearchResult:
        """Return the matches of *text* that this request needs. A list has at most *list_limit*."""
        if selects_across(self.request):
            return self._all_matches(text)
        if self._is_for_action:
            return self._selected_matches(text, list_limit)
        return text.find(list_limit, self.reach)

    def refusal(self) -> str | None:
        """Return why an action can't be applied to the matches, if the search has not found them all."""
        if self.matches is None:
            return None
        if len(self.matches.ids) > MAX_CHANGED_MATCHES:
            return TOO_MANY_MATCHES % {"limit": format_count(MAX_CHANGED_MATCHES)}
        return str(TOO_MANY_TO_SEARCH) if self.matches.is_partial and selects_across(self.request) else None

    def _all_matches(self, text: TextSearch) -> SearchResult:
        """Find one more than an action may change, for `refusal`."""
        if action := self._own_action:
            text = text.among(status__in=action.from_statuses)
        return text.find(MAX_CHANGED_MATCHES + 1, reach_of_action(text.jobs, is_timed=self.is_timed))

    def _selected_matches(self, text: TextSearch, list_limit: int) -> SearchResult:
        # A second search might not get as far as the jobs that the user has selected.
        selected = text.among(pk__in=list(filter(is_id, selected_ids(self.request))))
        ids = text.term.ids_in(selected.jobs, None)
        if self._own_action is None:  # The project's action may read the whole list.
            ids += text.find(list_limit, EVERYWHERE if self.is_everywhere else self.reach).ids
        return SearchResult(sorted(set(ids), reverse=True))

    @property
    def _is_for_action(self) -> bool:
        return "action" in self.request.POST

    @property
    def _own_action(self) -> ActionLabels | None:
        """The posted action, unless the project has added it."""
        return ACTIONS.get(self.request.POST.get("action", ""))


def reach_of_action(jobs: models.QuerySet, *, is_timed: bool) -> Reach:
    """Return how far to search for all *jobs* of an action. If the list *is_timed*, so is a search of done jobs."""
    is_limited = is_timed and Status.DONE in analyze(jobs).statuses
    return EVERYWHERE._replace(seconds=ACTION_SEARCH_SECONDS) if is_limited else EVERYWHERE
