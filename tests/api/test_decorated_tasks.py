"""Keys, edits and ``doctor`` look through decorators that pass their arguments on. Below others, an edit only warns."""

import pytest
from django.core.management import call_command
from django.tasks.exceptions import InvalidTask
from django.utils import timezone

from django_pgqueue import task
from django_pgqueue.models import Job
from django_pgqueue.monitoring.doctor import examine_tasks
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST, messages_of
from tests.support.app import decorated_tasks as tasks

pytestmark = pytest.mark.django_db

ADDING = [tasks.added, tasks.added_atomically, tasks.added_by_proxy]


def each_of(*decorated):
    return pytest.mark.parametrize("decorated", decorated, ids=lambda each: each.name)


def set_argument(assignment):
    call_command("pgqueue", "edit-waiting", str(Job.objects.get().pk), "--set", assignment)


def returned():
    run_jobs()
    return Job.objects.get(status="done").return_value


@each_of(tasks.atomic, tasks.stacked, tasks.awaited, tasks.consumed)
class TestKnownDecorators:
    def test_an_argument_is_edited_by_name(self, decorated):
        decorated.enqueue("123")

        set_argument("order_id=124")
        set_argument("order_id=125")

        assert returned() == "125"

    @pytest.mark.parametrize("option", ["job_key", "order_key", "limit_key"])
    def test_a_key_names_an_argument(self, decorated, option):
        keyed = task(decorated.func, takes_context=decorated.takes_context, rate_limit="9/s", **{option: "{order_id}"})

        key = getattr(keyed, option)
        assert key.of([7], {}) == key.of([], {"order_id": 7}) == "7"

    def test_doctor_finds_a_call_that_does_not_fit(self, decorated):
        decorated.enqueue(1)
        Job.objects.update(args=[1, 2])

        [problem] = examine_tasks("default")

        assert "too many positional arguments" in problem.text


@each_of(*ADDING)
def test_a_decorator_may_add_an_argument(decorated):
    decorated.enqueue(123)

    assert examine_tasks("default") == []
    assert Job.objects.get().edit(args=[124])
    assert returned() == ["client", 124]


def test_a_decorator_may_remove_arguments():
    tasks.without_tenant.enqueue("acme", order_id=123)

    set_argument("order_id=124")
    set_argument("force=true")

    assert returned() == ["acme", True, 124]


@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        ({"changes": {"order_id": 124}}, "multiple values for argument 'order_id'"),
        ({"changes": {"x": 1}}, "got an unexpected keyword argument 'x'"),
        ({"args": []}, "missing a required argument: 'order_id'"),
        ({"args": [1, 2], "kwargs": {}}, "too many positional arguments"),
    ],
)
def test_an_edit_that_may_break_the_call_is_applied_with_a_warning(caplog, edit, reason):
    job_id = tasks.unknown.enqueue(123).job_id

    assert Job.objects.get().edit(**edit)

    [record] = caplog.records
    assert (record.levelname, record.args) == ("WARNING", (int(job_id), tasks.unknown.module_path, reason))
    assert "pass the complete args and kwargs" in record.getMessage()
    Job.objects.get().edit(args=[125], kwargs={})
    assert (returned(), caplog.text.count("WARNING")) == ([125, ""], 1)


@each_of(tasks.atomic, tasks.stacked, tasks.awaited, tasks.consumed)
def test_an_edit_that_is_certain_to_break_the_call_is_refused(decorated):
    decorated.enqueue(123)

    with pytest.raises(ValueError, match="unexpected keyword argument 'x'"):
        Job.objects.get().edit({"x": 1})

    assert returned() == 123


def test_many_jobs_get_one_warning_for_each_task(caplog):
    for decorated in (tasks.unknown, tasks.optional):
        decorated.enqueue_many([[1], [2], [3]])

    assert Job.objects.all().edit({"x": 1}).changed == 6

    assert [record.args[1] for record in caplog.records] == [tasks.unknown.module_path, tasks.optional.module_path]


@pytest.mark.parametrize("flags", [[], ["--dry-run"]], ids=str)
@pytest.mark.parametrize(("subcommand", "status"), [("edit-waiting", "pending"), ("edit", "failed")])
def test_the_command_shows_the_new_call_and_the_remedy(capsys, caplog, subcommand, status, flags):
    job_id = tasks.unknown.enqueue(123).job_id
    Job.objects.update(status=status, finished_at=timezone.now() if status == "failed" else None)

    call_command("pgqueue", subcommand, job_id, "--set", "password=correct horse", *flags)

    warning = capsys.readouterr().err
    assert f"job {job_id}, unknown(order_id=123, password=********), may not fit its function: got an" in warning
    assert "give the complete --args and --kwargs" in warning
    assert not caplog.records

    Job.objects.filter(pk=tasks.unknown.enqueue(123).job_id).edit({"x": 1})
    assert "may not fit its function" in caplog.text, "a later edit in Python must be logged again"


@pytest.mark.usefixtures("in_english")
def test_the_admin_shows_the_new_call_and_the_remedy(admin):
    job_id = tasks.unknown.enqueue(123).job_id
    form = {"args": '["<b>", 1]', "kwargs": '{"password": "correct horse"}'}

    page = admin.post(f"{LIST}{job_id}/edit/?raw=1", form, follow=True)

    [_, (level, warning)] = messages_of(page)
    assert level == "warning"
    assert "unknown(order_id='<b>', ********, password=********), may not fit its function: too many" in warning
    assert "Add or remove arguments" in warning
    assert "<b>" not in page.content.decode()


@each_of(tasks.unknown, *ADDING)
def test_the_whole_call_can_be_replaced(decorated):
    decorated.enqueue(123)

    Job.objects.get().edit(args=[], kwargs={"order_id": 124})
    set_argument("order_id=125")

    assert 125 in returned()


@pytest.mark.parametrize(
    ("decorated", "edit", "expected"),
    [
        (tasks.optional, {"changes": {"notify": False}}, [1, False]),
        (tasks.configured, {"changes": {"notify": False}}, [False, 1, "en", False]),
        (tasks.configured, {"changes": {"force": True}}, [True, 1, "en", True]),
        (tasks.configured, {"changes": {"language": "de"}}, [False, 1, "de", True]),
        (tasks.configured, {"args": [1], "kwargs": {"language": "de"}}, [False, 1, "de", True]),
    ],
)
def test_an_argument_that_the_call_left_out_can_be_set(decorated, edit, expected):
    decorated.enqueue(1)

    Job.objects.get().edit(**edit)

    assert returned() == expected


@pytest.mark.parametrize(("decorated", "args"), [(tasks.priced, [1]), (tasks.priced_in_tenant, ["acme", 1])])
@pytest.mark.parametrize("replaces_call", [False, True])
def test_a_parameter_that_a_deploy_has_added_can_be_set(decorated, args, replaces_call):
    decorated.enqueue(*args)

    Job.objects.get().edit(args=args if replaces_call else None, kwargs={"currency": "EUR"})

    assert "1 EUR" in returned()


@each_of(*ADDING)
def test_the_decorator_may_supply_what_the_warning_misses(decorated, caplog):
    decorated.enqueue(123)

    Job.objects.get().edit(args=[124])

    assert returned() == ["client", 124]
    assert "missing a required argument: 'order_id'" in caplog.text


def test_a_keyword_can_be_added_and_keeps_its_type_beside_unnamed_arguments():
    tasks.unknown.enqueue(123)

    set_argument("postcode=N1")
    set_argument("postcode=10115")

    assert returned() == [123, "10115"]


@pytest.mark.parametrize(
    ("decorated", "name"),
    [
        (tasks.unknown, "logged"),
        (tasks.added, "with_client"),
        (tasks.added_atomically, "with_client_atomically"),
        (tasks.added_by_proxy, "FunctionWrapper"),
    ],
)
def test_the_error_for_a_key_names_the_decorator(decorated, name):
    with pytest.raises(InvalidTask, match=rf"decorator \S*{name} .*function as the key"):
        task(decorated.func, job_key="order:{order_id}")


def test_a_known_decorator_is_not_blamed_for_a_misspelled_key():
    with pytest.raises(InvalidTask, match=r"the arguments of the task are: order_id\.?$"):
        task(tasks.atomic.func, job_key="order:{order}")


@each_of(tasks.atomic, tasks.unknown)
def test_a_template_in_using_is_noticed(decorated):
    with pytest.warns(RuntimeWarning, match="is a literal key"):
        decorated.using(job_key="order:{order_id}")
