"""Keys, edits and ``doctor`` look through decorators that pass their arguments on. Only edits guess about others."""

import pytest
from django.core.management import call_command

from django_pgqueue import task
from django_pgqueue.compat import InvalidTask
from django_pgqueue.models import Job
from django_pgqueue.monitoring.doctor import examine_tasks
from django_pgqueue.testing import run_jobs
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


@each_of(tasks.unknown, *ADDING)
@pytest.mark.parametrize("edit", [{"changes": {"order_id": 124}}, {"kwargs": {"order_id": 124}}, {"changes": {"x": 1}}])
def test_an_edit_that_may_break_the_call_is_refused(decorated, edit):
    decorated.enqueue(123)

    with pytest.raises(ValueError, match=r"decorator.*--args and --kwargs"):
        Job.objects.get().edit(**edit)

    assert 123 in returned()


@pytest.mark.parametrize("edit", [{"args": []}, {"args": [1, 2]}])
def test_a_call_that_fits_the_hidden_signature_must_still_fit(edit):
    tasks.unknown.enqueue(123)

    with pytest.raises(ValueError, match="decorator"):
        Job.objects.get().edit(**edit)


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


def test_an_argument_after_that_of_a_decorator_is_not_passed_twice():
    tasks.without_tenant.enqueue("acme", 1)

    with pytest.raises(ValueError, match="may already be passed by position"):
        Job.objects.get().edit(changes={"order_id": 2})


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
