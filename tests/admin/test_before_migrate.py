"""Before ``migrate``, a page either works or names the missing migrations."""

import pytest
from django.db import ProgrammingError, connections

from tests.support.admin.pages import LIST, OVERVIEW, text_of
from tests.support.features.limits import TWO
from tests.support.helpers import run_sql
from tests.support.jobs import enqueue

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]

RENAME_SQL = "ALTER TABLE django_pgqueue_{} RENAME {} TO {}"


@pytest.fixture
def hide_column(request):
    def hide(table, column):
        run_sql(RENAME_SQL.format(table, column, "hidden"))
        request.addfinalizer(lambda: run_sql(RENAME_SQL.format(table, "hidden", column)))

    return hide


@pytest.fixture
def unapplied():
    run_sql("UPDATE django_migrations SET app = 'hidden' WHERE app = 'django_pgqueue' AND name >= '0038'")
    yield "not applied: 0038_limit_overrides, 0039"
    run_sql("UPDATE django_migrations SET app = 'django_pgqueue' WHERE app = 'hidden'")


@pytest.mark.parametrize("is_atomic", [False, True])
def test_the_pages_that_need_a_migration_name_it(admin, monkeypatch, hide_column, unapplied, is_atomic):
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", is_atomic)
    keyed, plain = enqueue(group=TWO), enqueue()
    hide_column("lanecall", "override")
    hide_column("effect", "job_id")  # Its list is queried while the template is rendered.

    for url in (OVERVIEW, f"{LIST}groups/", f"{LIST}{keyed}/change/", f"{OVERVIEW}effect/"):
        assert unapplied in text_of(admin.get(url)), url
    assert unapplied in text_of(admin.post(f"{LIST}groups/override/", {"group": TWO.name, "max_running": 0}))
    assert f"{plain}/change/" in text_of(admin.get(LIST))


@pytest.mark.parametrize("url", [OVERVIEW, f"{LIST}groups/"])
def test_an_error_is_not_hidden_if_all_migrations_are_applied(admin, hide_column, url):
    hide_column("lanecall", "override")

    with pytest.raises(ProgrammingError):
        admin.get(url)
