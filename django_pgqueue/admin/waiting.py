"""What a blocked job waits for, on its page: with links to the other job, and to the line."""

from urllib.parse import urlencode

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString

from django_pgqueue.core.states import Status
from django_pgqueue.monitoring.wait_reasons import line_before, what_keeps

from ..models import Job

LANE_PREFIX = "lane:"  # of a search for the jobs of a lane


def text_for(job: Job, page_url: str, list_url: str) -> SafeString:
    """
    Say what *job* waits for, and how many stand before it; the text is empty if it is not blocked.

    *page_url* is the address of job 0's page.
    """
    sentences = []
    if keeps := what_keeps(job):
        values = dict(keeps.values)
        if "job" in values:
            url = page_url.replace("/0/", f"/{values['job']}/")
            values["job"] = format_html('<a href="{}">{}</a>', url, values["job"])
        sentences.append(format_html(keeps.template, **values))
    if line := line_before(job):
        query = urlencode({"q": f"{LANE_PREFIX}{job.lane}", "status": Status.BLOCKED.value})
        sentences.append(format_html('<a href="{}?{}">{}</a>', list_url, query, line))
    return format_html_join(" ", "{}", ((sentence,) for sentence in sentences))
