"""Enqueuing with only the documented privileges, and before the tables exist."""

from contextlib import contextmanager

import pytest
from django.apps import apps
from django.db import ProgrammingError, transaction

from django_pgqueue.models import Effect, Job
from tests.support.app.models import Mark
from tests.support.app.tasks import nothing
from tests.support.helpers import job_ids, run_sql
from tests.support.repository.documents import DOCS, blocks

pytestmark = pytest.mark.django_db

ANY = ["SELECT, INSERT ON django_pgqueue_job"]
KEYED = [*ANY, "UPDATE ON django_pgqueue_job", "SELECT ON django_pgqueue_jobattempt"]
REPLACING = [*KEYED, "SELECT, INSERT, DELETE ON django_pgqueue_deferredcall"]
DEPENDENT = [*ANY, "UPDATE ON django_pgqueue_job", "SELECT, INSERT ON django_pgqueue_jobdependency"]

keyed = nothing.using(job_key="key")
KINDS = {
    "plain": (ANY, lambda first: nothing.enqueue().job_id),
    "bulk": (ANY, lambda first: job_ids(nothing.enqueue_many([[]]))[0]),
    "ordered": (ANY, lambda first: nothing.using(order_key="order").enqueue().job_id),
    "delayed": (ANY, lambda first: nothing.using(run_after=first.enqueued_at, expires=60).enqueue().job_id),
    "dependent": (DEPENDENT, lambda first: nothing.using(depends_on=[first]).enqueue().job_id),
    "keep": (KEYED, lambda first: keyed.enqueue().job_id),
    "keep bulk": (KEYED, lambda first: job_ids(nothing.enqueue_many([[]], job_keys=["key"]))[0]),
    "keep SQL": (
        KEYED,
        lambda first: run_sql("SELECT pgqueue_enqueue(%s, job_key => 'key')", [keyed.module_path])[0][0],
    ),
    "replace": (REPLACING, lambda first: keyed.using(if_exists="replace").enqueue().job_id),
    "debounce": (REPLACING, lambda first: keyed.using(if_exists="debounce", delay=1, max_delay=5).enqueue().job_id),
}


@contextmanager
def role_with(grants):
    run_sql("CREATE ROLE pgqueue_test_web")  # The test's transaction is rolled back.
    for grant in grants:
        run_sql(f"GRANT {grant} TO pgqueue_test_web")
    run_sql("SET LOCAL ROLE pgqueue_test_web")
    yield
    run_sql("RESET ROLE")


@pytest.mark.parametrize("holder", ["waiting", "running", "expired", "unanswered"])
@pytest.mark.parametrize("kind", KINDS)
def test_the_documented_grants_are_enough(kind, holder):
    grants, enqueue = KINDS[kind]
    first = keyed.enqueue()
    if holder == "running":
        Job.objects.claim("worker")
    elif holder != "waiting":
        run_sql("UPDATE django_pgqueue_job SET expires_at = now() - interval '1 s'")
    if holder == "unanswered":
        Effect.objects.create(key="charge", status="unknown", held_jobs=[first.job_id])

    with role_with(grants):
        job_id = enqueue(first)

    is_expired = holder == "expired" and grants is KEYED
    assert (job_id != first.job_id) is (is_expired or grants in (ANY, DEPENDENT))
    assert (Job.objects.get(pk=first.job_id).status == "cancelled") is is_expired


def test_a_role_that_cannot_read_jobs_learns_nothing_about_their_effects():
    with role_with([]), pytest.raises(ProgrammingError, match="permission denied"), transaction.atomic():
        run_sql("SELECT pgqueue_unanswered_jobs('{1}')")


@pytest.mark.parametrize("kind", ["plain", "bulk", "dependent", "keep"])
def test_an_enqueue_before_migrate_names_the_remedy(kind):
    first = nothing.enqueue()
    run_sql("SET LOCAL search_path = pg_catalog")

    with pytest.raises(ProgrammingError, match=r"not ready .*Run 'manage.py migrate django_pgqueue'") as raised:
        KINDS[kind][1](first)

    assert raised.value.__cause__.sqlstate == "42P01"


@pytest.mark.parametrize("has_rows", [False, True], ids=["new database without our tables", "database in use"])
def test_recipe_for_migrations_enqueues_only_if_there_are_rows(has_rows):
    [recipe] = [block.text for block in blocks(DOCS / "howto/startup.md") if "schema_editor" in block.text]
    recipe = recipe.replace("shop.tasks import", f"{nothing.func.__module__} import nothing as")
    exec(recipe.replace('"shop", "Order"', repr(Mark._meta.label)), names := {})
    if has_rows:
        Mark.objects.create()
    else:
        run_sql("ALTER TABLE django_pgqueue_job RENAME TO missing")

    names["fill_totals_later"](apps, None)

    assert run_sql(f"SELECT count(*) FROM {'django_pgqueue_job' if has_rows else 'missing'}") == [(int(has_rows),)]
