"""A thread knows all wrappers of its database connections, also when a task has replaced one."""

import pytest
from django.db import connections
from django.db.backends.postgresql.base import DatabaseWrapper

from django_pgqueue.execution import connections as task_connections
from django_pgqueue.execution.connections import reset_connections, thread_wrappers
from tests.support.helpers import InThread

pytestmark = pytest.mark.django_db(transaction=True)


def in_a_thread(call):
    return InThread(call).result()


def test_a_thread_has_one_wrapper_for_each_alias_and_another_thread_has_others():
    here, there = (in_a_thread(lambda: list(thread_wrappers())) for _ in range(2))

    assert [wrapper.alias for wrapper in here] == list(connections)
    assert not set(map(id, here)) & set(map(id, there))


def test_wrappers_are_looked_up_once():
    assert in_a_thread(lambda: thread_wrappers() is thread_wrappers())


def test_a_wrapper_that_a_task_has_added_is_found_when_it_connects_and_closed_after_the_task():
    def scenario():
        seen_by_others = thread_wrappers()
        replaced = connections["default"]
        replaced.ensure_connection()
        del connections["default"]
        connections["default"].ensure_connection()
        found = seen_by_others[-1]
        reset_connections()
        return found is connections["default"], found.connection, replaced.connection, thread_wrappers()

    is_found, raw, replaced_raw, afterwards = in_a_thread(scenario)

    assert is_found
    assert (raw, replaced_raw) == (None, None)
    assert [wrapper.alias for wrapper in afterwards] == list(connections), "the replaced one is forgotten"


def test_a_wrapper_that_is_dropped_is_replaced():
    def scenario():
        dropped = connections["default"]
        dropped.ensure_connection()
        reset_connections(reuse=False)
        return dropped in thread_wrappers(), connections["default"] in thread_wrappers()

    assert in_a_thread(scenario) == (False, True)


class TenantWrapper(DatabaseWrapper):
    """Like that of a package for tenants, it remembers which tenant it serves."""


def test_a_wrapper_of_another_package_is_replaced_even_if_the_task_has_not_connected():
    def scenario():
        remembering = TenantWrapper(connections["default"].settings_dict, "default")
        connections["default"] = remembering
        task_connections._forget_wrappers()
        reset_connections()
        return connections["default"] is remembering

    assert in_a_thread(scenario) is False
