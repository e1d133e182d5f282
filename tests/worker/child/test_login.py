"""A child whose tasks can't log in keeps trying, without flooding the server."""

from unittest import mock

import psycopg
import pytest

from django_pgqueue.core.outcomes import DatabaseFault, Released
from django_pgqueue.db.client.reconnect import FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS
from django_pgqueue.worker.child.login import LoginCheck
from tests.support.helpers import claim_one
from tests.support.jobs import enqueue


def test_the_pause_between_refused_logins_doubles_and_starts_over_after_a_success(db, clock):
    enqueue()
    refused = Released(claim_one().claim, fault=DatabaseFault.REFUSED_LOGIN)
    timers = []
    check = LoginCheck("default", lambda at, function: timers.append((at, function)))

    def run_timer():
        at, function = timers.pop()
        pause = max(at - clock.now, 0)
        clock.now += pause
        function()
        return pause

    for _outage in range(2):
        check.collect(refused)
        with mock.patch.object(check.session, "single", side_effect=psycopg.OperationalError("wrong password")):
            pauses = [run_timer() for _ in range(12)]
        run_timer()

        assert pauses[:3] == pytest.approx([0, FIRST_PAUSE_SECONDS, 2 * FIRST_PAUSE_SECONDS])
        assert pauses[-1] == pytest.approx(LONGEST_PAUSE_SECONDS)
        assert (check.is_refused, timers) == (False, [])
