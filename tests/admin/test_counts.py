"""In the states of the keys model, every count equals the list that it links to, and tabs lead to every job."""

import re
from collections import Counter
from html import unescape

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import invariant, run_state_machine_as_test

from django_pgqueue.models.statuses import STATES, in_any, index_ranges
from tests.support.admin.pages import LIST, shown_ids, text_of
from tests.support.features.keys_machine import (
    ALIAS,
    KeysMachine,
)
from tests.support.features.keys_machine import connection as connection

pytestmark = [pytest.mark.system, pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]

COUNTED = {"due": "due", "limited": "blocked", "dependencies": "waiting_for_dependencies", "failed": "dead_letters"}


class AdminMachine(KeysMachine):
    """Checks the states after every step, and the pages whenever a job is in a state for the first time."""

    def __init__(self, database, client, seen):
        super().__init__(database)
        self.client, self.seen = client, seen

    @invariant()
    def states_match_the_statistics(self):
        rows = {
            name: list(self.jobs.filter(in_any(index_ranges(name, ALIAS))).values_list("pk", "queue_name", "status"))
            for name in (*STATES, "failed")
        }
        queues = self.jobs.stats().queues
        for name, field in COUNTED.items():
            counted = Counter({queue.queue_name: getattr(queue, field) for queue in queues})
            assert Counter(queue_name for _, queue_name, _ in rows[name]) == counted
        waiting = sorted(pk for name in STATES if name != "expired" for pk, *_ in rows[name])
        assert waiting == sorted(self.jobs.filter(status__in=["pending", "blocked"]).values_list("pk", flat=True))
        if new := {(name, status) for name in rows for *_, status in rows[name]} - self.seen:
            self.seen |= new
            self.pages_are_right({name: {pk for pk, *_ in found} for name, found in rows.items()})

    def pages_are_right(self, ids):
        overview = text_of(self.client.get("/admin/django_pgqueue/"))
        for url, count in re.findall(rf'<a href="({LIST}\?[^"]*)">(\d+)[ <]', overview):
            assert len(self.listed(unescape(url))) == int(count), url
        for tab in self.client.get(LIST).context["cl"].tabs():
            assert tab.number in ("", "0") or len(self.listed(LIST + tab.url)) == int(tab.number), tab
        for name in STATES:
            response = self.client.get(LIST, {"status": name})
            assert set(shown_ids(response)) == ids[name]
            if name in ("scheduled", "retrying", "expired"):
                assert text_of(response).count(f'<span class="pgqueue-state {name}">') == len(ids[name])
        response = self.client.get(LIST + ("?queue=a" if len(self.seen) % 2 else "?q=2"))
        _, *tabs = response.context["cl"].tabs()
        assert sorted(pk for tab in tabs for pk in self.listed(LIST + tab.url)) == sorted(shown_ids(response))

    def listed(self, url):
        return shown_ids(self.client.get(url))


def test_counts_and_tabs_match_their_lists(connection, admin):
    seen = set()

    run_state_machine_as_test(
        lambda: AdminMachine(connection, admin, seen),
        settings=settings(
            max_examples=5,
            stateful_step_count=15,
            derandomize=True,
            deadline=None,
            database=None,
            phases=[Phase.generate],
            suppress_health_check=list(HealthCheck),
        ),
    )

    assert {("due", "blocked"), ("limited", "blocked")} <= seen
