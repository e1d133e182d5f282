"""A result's ID can't be guessed, however its job came to exist, and it works wherever a job ID does."""

import json
from io import StringIO

import pytest
from django.core.management import call_command
from django.tasks import task_backends
from django.tasks.exceptions import TaskResultDoesNotExist

from django_pgqueue import publish
from django_pgqueue.core import result_ids
from django_pgqueue.models import Job, JobAttempt, Schedule
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.app.result_tasks import export, sync
from tests.support.app.tasks import import_orders, report
from tests.support.features.limits import finish_job
from tests.support.helpers import claim_one, run_sql
from tests.support.jobs import make_job

pytestmark = pytest.mark.django_db


def get_result(result_id):
    return task_backends["default"].get_result(result_id)


def last_job():
    return Job.objects.latest("pk")


# ---- Each way to create a job. A function returns the result IDs that its caller gets.


def single():
    return [export.enqueue().id]


def many():
    return export.enqueue_many([["ann"], ["bob"]])


def kept():
    return [export.using(job_key="a").enqueue().id for _ in range(2)]


def many_with_keys():
    first = export.using(job_key="a").enqueue().id
    ids = export.enqueue_many([[]] * 4, job_keys=["b", "a", None, "b"])
    assert (ids[1], ids[3]) == (first, ids[0])
    return ids


def dependents():
    first = export.enqueue().id
    return [export.using(depends_on=first).enqueue().id, *export.using(depends_on=first).enqueue_many([[]])]


def replaced():
    ids = [sync.enqueue().id for _ in range(2)]
    assert ids[0] == ids[1]
    return ids


def deferred():
    first = sync.enqueue()
    claim = claim_one().claim
    assert sync.enqueue().id == first.id
    finish_job(claim)
    Job.objects.filter(pk=first.id).delete()
    return []


def scheduled():
    Schedule.for_task(export, "nightly", "@daily").save()
    advance_time("1d", schedules=[export])
    return []


def run_now():
    schedule = Schedule.for_task(export, "nightly", "@daily")
    schedule.save()
    schedule.run_now()
    return []


def by_command():
    output = StringIO()
    call_command("pgqueue", "enqueue", export.module_path, "--json", stdout=output)
    return [json.loads(output.getvalue())[0]["result_id"]]


def copy_of_a_job_without_a_token():
    original = make_job("done", task_path=export.module_path, args=[])
    copy = original.run_again()
    assert get_result(str(original.pk)).id == str(original.pk)
    original.delete()
    return [copy.result_id]


WAYS = [single, many, kept, many_with_keys, dependents, replaced, deferred, scheduled, run_now, by_command]


@pytest.mark.parametrize("create", [*WAYS, copy_of_a_job_without_a_token])
def test_a_job_has_one_result_id_which_counting_does_not_find(create):
    handed_out = create()
    run_jobs()

    jobs = list(Job.objects.all())
    assert jobs and set(handed_out) <= {job.result_id for job in jobs}
    for job in jobs:
        result = get_result(job.result_id)
        assert (result.id, result.return_value, result.job_id) == (job.result_id, job.result_id, job.pk)
        others_tokens = [f"{job.pk}-{other.result_id.partition('-')[2]}" for other in jobs if other != job]
        for guess in (str(job.pk), f"0{job.pk}", f"{job.pk}-", f"{job.pk}-{'0' * 24}", *others_tokens):
            with pytest.raises(TaskResultDoesNotExist, match=f"^{guess}$"):
                get_result(guess)


def test_a_message_has_a_token(use_broker):
    use_broker("memory://")

    publish("orders", {})

    with pytest.raises(TaskResultDoesNotExist):
        get_result(str(last_job().pk))


def test_jobs_with_the_same_job_id_have_different_result_ids():
    """As after a failover, or in another installation."""
    first, second = export.enqueue(), export.enqueue()
    Job.objects.filter(pk=first.id).delete()
    Job.objects.filter(pk=second.id).update(id=first.job_id)

    with pytest.raises(TaskResultDoesNotExist):
        first.refresh()


def test_a_result_id_survives_a_requeue_an_edit_and_a_new_secret_key(settings):
    result = export.enqueue()
    result.cancel()
    last_job().edit_and_requeue(kwargs={"user": "bob"})
    settings.SECRET_KEY = "rotated"

    run_jobs()

    assert get_result(result.id).return_value == result.id


@pytest.mark.parametrize("format_name", ["json", "xml"])
def test_result_ids_survive_dumpdata_and_loaddata(tmp_path, format_name):
    ids = [export.enqueue().id, *many(), str(make_job().pk)]
    dump = tmp_path / f"jobs.{format_name}"
    call_command("dumpdata", "django_pgqueue.Job", format=format_name, output=dump, verbosity=0)
    run_sql("DELETE FROM django_pgqueue_job")

    call_command("loaddata", dump, verbosity=0)

    assert [get_result(each).id for each in ids] == ids


def test_the_token_of_a_stored_job_never_changes():
    expected = "7-f56734e9d02c9daa872dd1c7"

    assert [result_ids.result_id(7, 2**63 - 1)] == result_ids.result_ids([7], 2**63 - 1) == [expected]


def test_an_integer_is_not_mistaken_for_a_deleted_result():
    result = export.enqueue()

    with pytest.raises(TypeError, match=r"job\.result_id"):
        get_result(result.job_id)
    with pytest.raises(TaskResultDoesNotExist):
        get_result(result.job_id + 1)


def test_the_job_id_from_sql_is_its_result_id():
    [(job_id,)] = run_sql("SELECT pgqueue_enqueue(%s, job_key => 'a')", [export.module_path])

    assert export.using(job_key="a").enqueue().id == str(job_id)
    assert export.enqueue_many([[]], job_keys=["a"]) == [str(job_id)]
    run_jobs()
    assert get_result(job_id).return_value == get_result(f"0{job_id}").id == str(job_id)
    with pytest.raises(TaskResultDoesNotExist):
        get_result(f"{job_id}-{'0' * 24}")


def test_new_keys_cost_no_query_for_their_result_ids(django_assert_max_num_queries):
    with django_assert_max_num_queries(10) as captured:
        export.enqueue_many([[], []], job_keys=["a", "b"])

    assert not [query for query in captured if '"result_secret"' in query["sql"]]


# ---- Where a job ID is expected


def test_lookups_of_the_primary_key_take_result_ids():
    first, second, third = export.enqueue_many([[]] * 3)
    jobs = list(Job.objects.order_by("pk"))

    assert Job.objects.get(pk=first) == Job.objects.get(id=first) == jobs[0]
    for container in (list, set, iter):
        assert list(Job.objects.filter(pk__in=container([first, jobs[1].pk])).order_by("pk")) == jobs[:2]
    assert Job.objects.filter(pk__in=[first, second]).cancel().changed == 2
    assert Job.objects.filter(pk=third).hold().changed == 1


@pytest.mark.parametrize(
    "find",
    [
        lambda ids: Job.objects.filter(pk__range=(min(ids), max(ids))),
        lambda ids: Job.objects.filter(pk__gte=ids[0]),
        lambda ids: JobAttempt.objects.filter(job=ids[0]),
        lambda ids: JobAttempt.objects.filter(job__in=ids),
    ],
)
def test_other_lookups_raise_instead_of_finding_nothing(find):
    with pytest.raises(ValueError, match="expected a number"):
        list(find(many()))


@pytest.mark.parametrize("search", ["{}", "#{}", "id={}", "lane:#{}"])
def test_a_search_takes_a_result_id(admin, pgqueue, search):
    result = import_orders.enqueue(7, "a.csv")
    export.enqueue()
    text = search.format(result.id)

    listed = admin.get("/admin/django_pgqueue/job/", {"q": text}).context_data["cl"].result_list

    assert [job.pk for job in listed] == [result.job_id]
    assert [row["id"] for row in json.loads(pgqueue("list", "--search", text, "--json"))] == [result.job_id]


def test_commands_take_a_result_id_and_print_the_job_id(pgqueue):
    result = report.enqueue(7)
    token = result.id.partition("-")[2]

    shown = pgqueue("show", result.id)
    assert shown == pgqueue("show", str(result.job_id)) and token not in shown and "secret" not in shown
    assert json.loads(pgqueue("show", result.id, "--json"))["result_id"] == result.id
    assert "account:7" in pgqueue("limit", f"#{result.id}", "--max-running", "1")
    assert pgqueue("enqueue", export.module_path, "--depends-on", result.id) == f"Job {last_job().pk}.\n"
    assert get_result(last_job().result_id).dependency_counts().total == 1
    pgqueue("cancel", result.id)
    assert get_result(result.id).status == "FAILED"


def test_the_admin_takes_a_result_id_and_shows_neither_token_nor_secret(admin):
    result = export.enqueue()

    page = admin.get(f"/admin/django_pgqueue/job/{result.id}/change/")

    assert page.context_data["original"].pk == result.job_id
    text = admin.get(f"/admin/django_pgqueue/job/{result.job_id}/change/").text
    assert result.id not in text and str(last_job().result_secret) not in text
