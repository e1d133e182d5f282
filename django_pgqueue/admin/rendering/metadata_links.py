"""Link a job's page to the other jobs that its metadata names; see `sources.link_to_jobs`."""

from typing import Any

from django.utils.html import format_html_join

from django_pgqueue.admin.visible_jobs import CallReader
from django_pgqueue.core.shown_metadata import job_id_keys
from django_pgqueue.models import Job
from django_pgqueue.models.calls import Call
from django_pgqueue.models.finding.table import MAX_ID

from .display import Fact
from .job_summary import job_link

MAX_LINKS = 100


def with_job_links(facts: list[Fact], job: Job, call: Call, list_url: str, read_calls: CallReader) -> list[Fact]:
    """Return the metadata's *facts*, with a link for each listed job that still exists and that the user may open."""
    key = job_id_keys.get(job.task_path)
    ids: Any = call.metadata.get(key) if isinstance(call.metadata, dict) else None
    if not _is_list_of_ids(ids):
        return facts
    visible = read_calls(ids)
    links = format_html_join(", ", "{}", ((job_link(list_url, each) if each in visible else each,) for each in ids))
    return [Fact(key, links) if fact.label == key else fact for fact in facts]


def _is_list_of_ids(value: Any) -> bool:
    if not isinstance(value, list) or len(value) > MAX_LINKS:
        return False
    return all(type(each) is int and 0 < each <= MAX_ID for each in value)
