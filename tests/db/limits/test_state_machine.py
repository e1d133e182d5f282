"""
Check keys, expiry, dependencies and all actions together against `keys_model`: safety, liveness and the statistics.

Set ``MODEL_MINUTES=20`` to generate new examples for 20 minutes. A failure among these isn't shrunk, which would take
another five.
"""

import os
import time

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import (
    run_state_machine_as_test,
)

from tests.support.features.keys_machine import (
    KeysMachine,
)
from tests.support.features.keys_machine import connection as connection

pytestmark = [pytest.mark.system, pytest.mark.django_db(transaction=True)]


def run(connection, examples, **changes):
    options = {"stateful_step_count": 50, "deadline": None, "database": None, "print_blob": True}
    run_state_machine_as_test(
        lambda: KeysMachine(connection),
        settings=settings(max_examples=examples, suppress_health_check=list(HealthCheck), **options, **changes),
    )


def test_jobs_with_keys_match_the_model(connection):
    until = time.monotonic() + 60 * float(os.environ.get("MODEL_MINUTES", "0"))
    run(connection, 20, derandomize=True)
    while time.monotonic() < until:
        run(connection, 50, phases=[Phase.generate])
