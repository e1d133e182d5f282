"""Describe *All matching jobs* on a confirmation page: by their error, and as a command."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from django.contrib.admin import ModelAdmin
from django.contrib.admin.views.main import ALL_VAR, ORDER_VAR, PAGE_VAR, SEARCH_VAR
from django.db import OperationalError
from django.http import HttpRequest
from django.utils.text import Truncator
from django.utils.translation import gettext

from django_pgqueue.core.backends import backends_in
from django_pgqueue.core.states import Status
from django_pgqueue.core.text import manage_command
from django_pgqueue.db.base import execute
from django_pgqueue.models import JobAttempt
from django_pgqueue.models.finding.table import IdList
from django_pgqueue.models.statuses import undoing_settings

from .changelist import ERROR_FILTERS, Counted, JobChangeList
from .job_pages.dead_letters import SHOWN_MESSAGE_CHARS
from .job_search import EVERYWHERE_VAR
from .rendering.display import copyable
from .transactions import has_our_methods, is_our_class
from .visible_jobs import visible_calls

FLAGS = ("status", "task", "queue", "error", "fingerprint")  # the filters that commands have too
EXAMPLES = 1_000  # jobs among which the error of each fingerprint is looked up
MAX_LOOKUPS = 3  # of errors without such jobs, each for half a second


def errors(job_admin: ModelAdmin, request: HttpRequest, using: str, counted: Counted) -> Iterator[tuple[str, str]]:
    """Yield titles and texts for each fingerprint in the URL, if possible from one of the *counted* jobs."""
    if not request.GET.get("fingerprint"):
        return
    fingerprints = request.GET["fingerprint"].split(",")
    rows = JobAttempt.objects.using(using).values_list("job_id", "error_class", "message")
    examples: list[Any] = []
    if counted.ids:
        attempts = rows.filter(job__in=IdList(frozenset(counted.ids[:EXAMPLES])), fingerprint__in=fingerprints)
        examples += attempts.order_by("fingerprint", "-job_id", "-claim_version").distinct("fingerprint")
    elif counted.ran_out_of_time:  # The jobs are old then, and a scan of the table meets their attempts early.
        with suppress(OperationalError), undoing_settings(using) as connection:
            execute(connection, "SET LOCAL statement_timeout = '500ms'")
            for fingerprint in fingerprints[:MAX_LOOKUPS]:
                examples += rows.filter(fingerprint=fingerprint)[:1]
    calls = visible_calls(job_admin, request, [job_id for job_id, _, _ in examples])
    for job_id, error_class, message in examples:
        shown = Truncator(calls[job_id].scrub(message)).chars(SHOWN_MESSAGE_CHARS) if job_id in calls else ""
        yield gettext("error"), error_class.removeprefix("builtins.")
        if shown:  # The other jobs with this fingerprint may have other messages.
            yield gettext("example of a message"), shown


def command_html(changelist: JobChangeList, action_name: str) -> str:
    """Return the command that applies an action to exactly the jobs of *changelist*, or "" if there may be none."""
    ignored = (ALL_VAR, ORDER_VAR, PAGE_VAR, EVERYWHERE_VAR, *([] if changelist.query else [SEARCH_VAR]))
    options = {name: str(value) for name, value in changelist.params.items() if name not in ignored}
    backends = backends_in(changelist.root_queryset.db)
    hooks = (action_name, "get_search_results", "response_action")
    classes = [type(changelist), *map(type, changelist.filter_specs)]
    is_ours = has_our_methods(changelist.model_admin, hooks) and all(map(is_our_class, classes))
    is_customized = not is_ours or changelist.root_queryset.query.has_filters()
    if is_customized or len(backends) != 1 or not options.keys() <= set(FLAGS):
        return ""
    # A command splits the names of tasks and queues at commas, and strips them.
    if any(value != value.strip() or ("," in value and name != "fingerprint") for name, value in options.items()):
        return ""
    if options.keys() & ERROR_FILTERS:  # A command would also take cancelled jobs.
        options.setdefault("status", Status.FAILED.value)
    words = f"pgqueue {action_name.replace('_', '-')}{'' if options else ' --all'}"
    flags = {name: options[name] for name in FLAGS if name in options}
    return copyable(manage_command(words, backend=backends[0].alias, **flags))
