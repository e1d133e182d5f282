"""A key, a number or a typed value that repeats a secret is masked too, but what only resembles one is not."""

import json
from html import unescape

import pytest
from django.views.decorators.debug import sensitive_variables

from django_pgqueue.core.history import MAX_STORED_ENTRIES
from django_pgqueue.core.masking import MASK, Masker, unmask
from django_pgqueue.models import Effect, Job, Schedule
from django_pgqueue.models.calls import Call, call_of
from django_pgqueue.testing import run_jobs
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST, OVERVIEW, page_of, shown_ids, text_of
from tests.support.admin.secret_copies import COPIES, INVITATION
from tests.support.app.admin_tasks import charge_card, greet, log_in, store_diagnosis
from tests.support.jobs import make_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

FIRST, SECOND = "dv7Qx29LkP4m", "zr3Hn81WcT6y"


def text_at(client, url):
    response = client.get(url)
    assert response.status_code == 200
    return unescape(text_of(response).replace("<wbr>", ""))


def found_by_command(pgqueue, text):
    return [each["id"] for each in json.loads(pgqueue("list", "--json", "--search", text))]


@pytest.mark.parametrize(("secret", "context"), COPIES.values(), ids=COPIES)
class TestACopy:
    def test_is_on_no_page_of_its_job_and_in_no_commands_text(self, admin, pgqueue, secret, context):
        greet.using(metadata=json.loads(json.dumps(context, default=str))).enqueue(secret, context)
        job = Job.objects.get()

        def texts():
            return [text_at(admin, LIST), text_at(admin, page_of(job)), pgqueue("list"), pgqueue("show", job.pk)]

        shown = [*texts(), *(text_at(admin, f"{LIST}{job.pk}/edit/{query}") for query in ("", "?raw=1"))]
        job.edit({"user_id": 7})  # The history has the call too,
        run_jobs()  # and so does the result.

        assert [str(secret) in text for text in shown + texts()] == [False] * 10

    def test_is_not_on_the_page_of_a_schedule(self, admin, secret, context):
        schedule = Schedule.for_task(greet, "greet", "@daily", kwargs={"token": secret, "context": context})
        schedule.save()

        assert str(secret) not in text_at(admin, f"{OVERVIEW}schedule/{schedule.pk}/change/")

    def test_is_not_found_in_the_admin(self, admin, secret, context):
        job_id = greet.enqueue(secret, context, user_id=7).job_id
        searches = [secret, f"{secret}=3", *(f"{name}={secret}" for name in context)]

        assert [pk for text in searches for pk in shown_ids(admin.get(LIST, {"q": text}))] == []
        assert shown_ids(admin.get(LIST, {"q": "user_id=7"})) == [job_id]

    def test_is_kept_by_an_edit_beside_it(self, admin, secret, context):
        job_id = greet.enqueue(secret, context | {"page": 1}).job_id
        page = admin.get(f"{LIST}{job_id}/edit/")
        shown = json.loads(page.context["form"]["argument-context"].initial)

        submit_form(page, **{"argument-context": json.dumps(shown | {"page": 2})})

        assert [result.args for result in run_jobs()] == [[secret, context | {"page": 2}]]


class TestMaskedKeys:
    @pytest.fixture
    def edit(self, admin):
        """Change the shown dictionary with a function, and return the stored one."""

        def edit(change):
            page = admin.get(f"{LIST}{greet.enqueue([FIRST, SECOND], {FIRST: 1, SECOND: 2}).job_id}/edit/")
            shown = json.loads(page.context["form"]["argument-context"].initial)
            submit_form(page, **{"argument-context": json.dumps(change(shown))})
            return Job.objects.get().args[1]

        return edit

    def test_each_keeps_its_own_value_when_another_is_deleted(self, edit):
        assert edit(lambda shown: {key: 9 for key in shown if shown[key] == 2} | {"web": 3}) == {SECOND: 9, "web": 3}

    def test_a_changed_mask_is_refused(self, edit):
        assert edit(lambda shown: {"******** #3": 1}) == {FIRST: 1, SECOND: 2}

    def test_a_keyword_is_masked_and_kept(self, admin):
        job_id = log_in.enqueue("ada", FIRST, **{FIRST: 1}).job_id
        url = f"{LIST}{job_id}/edit/"
        assert FIRST not in text_at(admin, url) + text_at(admin, LIST)

        submit_form(admin.get(url), args='["bob", "********"]')

        assert Job.objects.values_list("args", "kwargs").get() == (["bob", FIRST], {FIRST: 1})


@pytest.mark.parametrize(
    ("call", "search"),
    [
        ({"password": 4711, "user_id": 4711}, "user_id=4711"),
        ({"password": 4711, "rows": [{"orderId": 4711}]}, "orderId=4711"),
        ({"password": 4711, "total": 947110}, "total=947110"),
        ({"password": str(INVITATION), "order_id": INVITATION}, f"order_id={INVITATION}"),
        ({"author_id": 4711, "readers": [4711]}, "readers=4711"),
        ({"sort_key": "Email", "row": {"Email": "ada@example.com"}}, "Email=ada@example.com"),
        ({"row": {"api_fields": ["email"], "email": "ada@example.com"}}, "email=ada@example.com"),
        ({"password": "mail", "row": {"email": "ada@example.com"}}, "email=ada@example.com"),
        ({"password": "user"}, "user=ada"),
    ],
)
def test_an_id_or_the_name_of_a_field_is_no_copy(admin, call, search):
    job_id = log_in.enqueue(**{"user": "ada", "password": "unrelated"} | call).job_id

    assert shown_ids(admin.get(LIST, {"q": search})) == [job_id]
    assert all(part in text_at(admin, LIST) for part in search.split("="))


@pytest.mark.parametrize(
    ("task", "kwargs"),
    [
        (log_in, {"api_key": "Tigerlily"}),
        (log_in, {"SECRET_KEYS": ["Tigerlily"]}),
        (charge_card, {"card": "Tigerlily"}),
        (store_diagnosis, {"patient": "Tigerlily"}),
    ],
)
def test_a_key_of_letters_is_a_copy_of_a_secret_that_names_no_field(task, kwargs):
    assert Call(task.module_path, [], kwargs, return_value={"Tigerlily": 1}).return_value == {"******** #1": 1}


def test_a_uuid_is_a_copy_of_its_hexadecimal_form():
    assert Call(greet.module_path, [INVITATION.hex, [INVITATION]], {}).args == ["********", ["********"]]


def test_a_number_is_a_copy_of_an_unknown_argument():
    assert Call("removed.task", [73910482], {}, metadata={"code": 73910482}).metadata == {"code": "********"}


@pytest.mark.parametrize(("context", "search"), [({"customer": 4711}, "customer=4711"), ({"4711": "a"}, "4711=a")])
def test_erasure_finds_a_job_by_a_number_or_key_that_the_admin_masks(admin, pgqueue, context, search):
    job_id = greet.enqueue(4711, context).job_id

    assert shown_ids(admin.get(LIST, {"q": search})) == []
    assert found_by_command(pgqueue, search) == [job_id]


ADDRESS = "ann.smith@example.com"
FULL_HISTORY = [{"action": "hold"}] * MAX_STORED_ENTRIES


@pytest.mark.parametrize(
    ("task", "columns", "search"),
    [
        (log_in, {"args": [ADDRESS, f"magic_{ADDRESS}"]}, f"user={ADDRESS}"),
        (log_in, {"args": ["ann", "x"], "kwargs": {"author": ADDRESS}}, f"author={ADDRESS}"),
        (log_in, {"args": ["ann", "x"], "metadata": {"passenger": {"email": ADDRESS}}}, f"email={ADDRESS}"),
        (store_diagnosis, {"args": [ADDRESS]}, f"patient={ADDRESS}"),
        (log_in, {"args": ["ann", "x"], "job_key": ADDRESS, "history": FULL_HISTORY}, f"key:{ADDRESS}"),
    ],
)
def test_erasure_finds_a_stored_value_whatever_the_admin_masks(admin, pgqueue, task, columns, search):
    job = make_job(task_path=task.module_path, **columns)
    other = make_job(task_path=log_in.module_path, args=[f"jo{ADDRESS}", "x"])
    assert shown_ids(admin.get(LIST, {"q": search})) == []
    assert found_by_command(pgqueue, search) == [job.pk]

    pgqueue("cancel", "--search", search)
    pgqueue("prune", "--search", search, "--status", "done,failed,cancelled", "--older-than", "0s")

    assert list(Job.objects.all()) == [other]


def test_a_command_finds_a_group_that_is_named_after_a_secret(pgqueue):
    job = make_job(task_path=log_in.module_path, args=["ann", FIRST], lane=f"limit:{FIRST}")

    assert found_by_command(pgqueue, f"lane:limit:{FIRST}") == [job.pk]


def test_an_unmasked_name_exempts_an_equal_number_but_not_a_copy_in_text(admin, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"UNMASKED_NAMES": ["max_tokens", "note"]}}}
    context = {"max_tokens": 2048, "other": 2048, "note": "up to 2048"}
    job = make_job(task_path=greet.module_path, args=[2048, context])

    assert call_of(job).args == [MASK, {"max_tokens": 2048, "other": MASK, "note": f"up to {MASK}"}]
    assert shown_ids(admin.get(LIST, {"q": "max_tokens:2048"})) == [job.pk]


class TestAListWithAnEqualNumber:
    @pytest.mark.parametrize(
        ("before", "typed", "after"),
        [
            ([1024, 9], [MASK], [1024]),
            ([9, 1024], [MASK], [1024]),
            ([9, 1024, 7, 2048], [MASK, MASK, 8], [1024, 2048, 8]),
            ([{"size": 9}, {"size": 1024}], [{"size": MASK}], [{"size": 1024}]),
            ([{"size": 1024, "n": 1}, 9], [{"size": MASK, "n": 2}], [{"size": 1024, "n": 2}]),
            ([1024, 9], [9], [9]),
            ([1024, 2048, 9], [MASK, 9], [1024, 2048, 9]),  # It is unclear which one was removed.
        ],
    )
    def test_can_be_shortened(self, admin, before, typed, after):
        job_id = greet.enqueue([1024, 2048], before).job_id

        submit_form(admin.get(f"{LIST}{job_id}/edit/"), **{"argument-context": json.dumps(typed)})

        assert [result.args for result in run_jobs()] == [[[1024, 2048], after]]

    @pytest.mark.parametrize(("typed", "after"), [(["ada", MASK], ["ada", FIRST]), ([MASK, 9], ["ada", FIRST, 9])])
    def test_a_positional_secret_keeps_its_parameter(self, admin, typed, after):
        job_id = log_in.enqueue("ada", FIRST, 9).job_id

        submit_form(admin.get(f"{LIST}{job_id}/edit/?raw=1"), args=json.dumps(typed))

        assert Job.objects.get().args == after

    def test_a_change_beside_a_mask_is_kept_even_if_python_finds_it_equal(self):
        [item] = unmask([{"on": True, "key": MASK}], [9, {"on": 1, "key": MASK}], [9, {"on": 1, "key": FIRST}])

        assert item["on"] is True and item["key"] == FIRST


def test_an_effects_result_has_no_copy_of_its_own_secret_and_its_key_stays(admin):
    result = {"token": FIRST, "link": f"https://example.com/?t={FIRST}", FIRST: 1, "key": "reports/7.pdf"}
    effect = Effect.objects.create(key="upload:reports/7.pdf", status="happened", token="a", result=result)

    page = text_at(admin, f"{OVERVIEW}effect/{effect.pk}/change/")

    assert FIRST not in page
    assert "https://example.com/?t=********" in page and "upload:reports/7.pdf" in page


def test_a_declared_secret_has_copies_even_if_its_name_is_that_of_an_id_or_a_key():
    masker = Masker(sensitive_variables("tax_id", "door_key")(lambda tax_id, door_key: None))
    masker.mask_argument(4711, "tax_id"), masker.mask_argument("Open", "door_key")

    assert masker.scrub_value([4711, {"Open": 1}]) == ["********", {"******** #1": 1}]


def test_a_flag_is_no_copy_of_a_secret_that_spells_it():
    assert Call(greet.module_path, ["True", [True]], {}).args == ["********", [True]]
