"""With an alias for each tenant, idle sessions give way when the server is nearly full."""

import pytest
from django.db import connections

from django_pgqueue.db.monitoring import capacity
from django_pgqueue.execution.connections import session_pool
from tests.support.helpers import pid_of, run_sql
from tests.support.workers.slots import ended, submit

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.direct("counts the server's sessions")]

ROLES = [f"pgqueue_test_tenant_{number}" for number in range(3)]


@pytest.fixture(params=[None, 5], ids=["automatic limit", "--max-connections"])
def run_round(request, make_slots, monkeypatch):
    """Return a function that runs a job for each tenant, and returns the process ids of their sessions."""

    def query(role):
        wrapper = connections["default"].copy(role)
        wrapper.settings_dict["USER"] = role
        used.append(pid_of(wrapper))
        session_pool.release(wrapper)

    def run(limit_name, used_connections, aliases=8):
        with monkeypatch.context() as patch:
            patch.setattr(capacity, "limits", lambda connection: [capacity.Limit(limit_name, 100, used_connections)])
            for number in range(aliases - len(connections.settings)):
                patch.setitem(connections.settings, f"tenant{number}", connections.settings["default"])
            for role in ROLES:
                assert ended(submit(slots, lambda role=role: query(role))).error is None
        return used[-len(ROLES) :]

    used = []
    password = connections["default"].settings_dict["PASSWORD"]
    run_sql("".join(f"CREATE ROLE {role} LOGIN PASSWORD '{password}';" for role in ROLES))
    slots = make_slots(1, max_connections=request.param)
    yield run
    session_pool.close_unused(0.0)
    run_sql(f"DROP ROLE {', '.join(ROLES)}")


@pytest.mark.system
@pytest.mark.versions
@pytest.mark.parametrize(
    ("limit_name", "used", "aliases", "are_kept"),
    [
        ("max_connections", 79, 8, True),
        ("max_connections", 80, 4, False),
        ("max_connections", 95, 3, True),
        (capacity.DATABASE_LIMIT, 95, 8, False),
        (capacity.ROLE_LIMIT, 95, 8, True),
    ],
)
def test_idle_sessions_are_closed_if_that_makes_room(run_round, limit_name, used, aliases, are_kept):
    first, second = run_round(limit_name, used, aliases), run_round(limit_name, used, aliases)

    assert len({*first, *second}) == (3 if are_kept else 6)


@pytest.mark.system
@pytest.mark.versions
def test_a_child_that_needs_no_login_notices_a_full_server_and_its_recovery(run_round, clock):
    before = run_round("max_connections", 10)
    assert run_round("max_connections", 10) == run_round("max_connections", 90) == before
    clock.now += session_pool.ROOM_CHECK_SECONDS

    assert set(run_round("max_connections", 90)) & set(before) == {before[0]}
    assert run_round("max_connections", 10) == run_round("max_connections", 10)
