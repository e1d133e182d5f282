"""No URL of a list tells a right guess of a masked value from a wrong one."""

import re
from urllib.parse import urlencode

import pytest
from django.contrib.admin import EmptyFieldListFilter, ShowFacets, SimpleListFilter, site
from django.contrib.admin.views.autocomplete import AutocompleteJsonView
from django.db import models
from django.test import RequestFactory
from django.utils import timezone

from django_pgqueue.admin import JobAdmin
from django_pgqueue.models import Effect, Job, Pause, Schedule, Worker
from django_pgqueue.models.finding import table
from tests.support.admin.pages import LIST, OVERVIEW, shown_ids, text_of
from tests.support.app import action_tasks
from tests.support.jobs import make_attempt, make_job, make_jobs

pytestmark = pytest.mark.django_db

RIGHT, WRONG = "tok7Qx9", "tok8Qx9"
MODELS = [Job, Effect, Schedule, Worker, Pause]
TEXT_FIELDS = (models.CharField, models.TextField, models.JSONField)
# The texts that a list shows as they are stored.
SHOWN = {"backend", "queue_name", "task_path", "status", "cancel_reason", "claimed_by", "schema_name", "name"}
SHOWN |= {"hostname", "queues", "paused_by", "expression", "time_zone", "missed"}
SEARCHES = ["{}", "token:{}", "token={}", "k:{}", "key:k:{}", "lane:limit:{}", "call:{}", "add {}", "add(token={})"]


@pytest.fixture(autouse=True)
def _rows_with_a_secret(monkeypatch):
    """Put copies of a secret into every kind of row. There are more jobs than a list searches at once."""
    monkeypatch.setattr(table, "SLICE_ROWS", 4)
    make_jobs(5, "done")
    secret = {"kwargs": {"token": RIGHT}, "metadata": {"auth": RIGHT}, "last_error": f"ValueError: {RIGHT}"}
    failed = make_job("failed", job_key=f"k:{RIGHT}", **secret)
    make_attempt(failed, message=RIGHT)
    make_job(lane=f"limit:{RIGHT}", **secret)
    Effect.objects.create(key=f"call:{RIGHT}", status="unknown", job_id=failed.pk, error=RIGHT, began_at=timezone.now())
    schedule = Schedule.for_task(action_tasks.charge, "nightly", "0 0 1 1 *", args=[1])
    schedule.save()
    Schedule.objects.update(kwargs={"token": RIGHT})


def list_of(model):
    return f"{OVERVIEW}{model._meta.model_name}/"


def answer(response, guess):
    """Return the status and the words of *response*, apart from the guess and from times."""
    text = re.sub(r"<time.*?</time>|<[^>]*>", " ", text_of(response), flags=re.DOTALL)
    return response.status_code, text.replace(guess, "").split()


def assert_alike(send):
    assert answer(send(RIGHT), RIGHT) == answer(send(WRONG), WRONG)


def columns_of(model, request):
    """Yield each path to a text of *model*, of its annotations and of its related rows."""

    def texts(fields):
        return [name for name, field in fields if isinstance(field, TEXT_FIELDS)]

    annotations = site.get_model_admin(model).get_queryset(request).query.annotations
    own = [(field.name, field) for field in model._meta.fields]
    yield from texts([*own, *((name, each.output_field) for name, each in annotations.items())])
    for relation in model._meta.related_objects:
        related = relation.related_model._meta.fields
        yield from texts((f"{relation.name}__{field.name}", field) for field in related)
        yield f"{relation.name}__{relation.field.name}__kwargs"


def test_all_lists_are_covered():
    assert {model for model in site._registry if model._meta.app_label == "django_pgqueue"} == set(MODELS)


@pytest.mark.parametrize("model", MODELS)
def test_a_list_refuses_lookups_on_every_text_that_it_may_mask(admin, rf, model):
    paths = set(columns_of(model, rf.get("/"))) - SHOWN - {"last_status"}

    answers = {path: admin.get(list_of(model), {f"{path}__iregex": RIGHT}).status_code for path in paths}

    assert answers and answers == dict.fromkeys(paths, 400)


@pytest.mark.parametrize(
    "lookup",
    ["kwargs", "kwargs__token", "kwargs__token__isnull", "kwargs__isempty", "job_key__in", "result_secret__gt"],
)
def test_other_lookups_are_refused_in_lists_and_actions(admin, lookup):
    url = f"{LIST}?{lookup}=1"

    assert admin.get(url).status_code == 400
    assert admin.post(url, {"action": "hold", "select_across": 1, "_selected_action": 0}).status_code == 400


@pytest.mark.parametrize("model", [Job, Effect, Schedule])
def test_a_search_gives_the_same_page(admin, model):
    for search in SEARCHES:
        assert_alike(lambda guess, search=search: admin.get(list_of(model), {"q": search.format(guess)}))


@pytest.mark.parametrize("search", SEARCHES)
def test_an_action_on_a_search_gives_the_same_confirmation(admin, search):
    data = {"action": "hold", "select_across": 1, "_selected_action": 0}

    assert_alike(lambda guess: admin.post(f"{LIST}?{urlencode({'q': search.format(guess)})}", data))


@pytest.mark.parametrize("model", [Job, Effect, Schedule])
def test_autocomplete_finds_nothing(admin_user, model):
    view = AutocompleteJsonView(request=RequestFactory().get("/"), model_admin=site.get_model_admin(model))
    view.request.user, view.source_field = admin_user, models.ForeignKey(model, models.CASCADE)

    for search in SEARCHES:
        view.term = search.format(RIGHT)
        assert not view.get_queryset()


@pytest.mark.parametrize("model", MODELS)
def test_no_column_is_sorted_by_a_text_that_may_be_masked(admin, rf, model):
    changelist = admin.get(list_of(model)).context["cl"]
    masked = set(columns_of(model, rf.get("/"))) - SHOWN - {"note"}  # A pause's note is masked before it is stored.

    fields = {changelist.get_ordering_field(column) for column in changelist.list_display[1:]}

    assert not fields & masked


class ShopFilter(SimpleListFilter):
    title = parameter_name = "metadata__shop"

    def lookups(self, request, model_admin):
        return [("a", "a")]

    def queryset(self, request, queryset):
        return queryset.filter(metadata__shop=self.value()) if self.value() else queryset


class TestAProjectsList:
    @pytest.fixture(autouse=True)
    def _customize(self, monkeypatch):
        filters = (*JobAdmin.list_filter, ShopFilter, "if_exists", ("last_error", EmptyFieldListFilter))
        monkeypatch.setattr(JobAdmin, "list_filter", filters)
        monkeypatch.setattr(JobAdmin, "date_hierarchy", "created_at")
        monkeypatch.setattr(JobAdmin, "show_facets", ShowFacets.ALWAYS)
        monkeypatch.setattr(table, "SLICE_ROWS", 1_000)

    @pytest.mark.parametrize(
        "query",
        [
            *("metadata__shop=a", "if_exists=replace", "last_error__isempty=0", "job_key__isnull=False"),
            *("priority=7", "task_path__endswith=.charge", "created_at__year=2020", "q=order_id:7"),
        ],
    )
    def test_its_filters_and_plain_lookups_work(self, admin, query):
        values = {"metadata": {"shop": "a"}, "kwargs": {"order_id": 7}, "job_key": "k", "if_exists": "replace"}
        values |= {"priority": 7, "last_error": "E", "created_at": "2020-06-01T00:00Z"}
        job = make_job(task_path=action_tasks.charge.module_path, **values)

        assert job.pk in shown_ids(admin.get(f"{LIST}?{query}"))

    @pytest.mark.parametrize("lookup", ["metadata__auth", "metadata__shop__regex", "last_error__contains"])
    def test_its_filters_open_no_other_lookup(self, admin, lookup):
        assert admin.get(LIST, {lookup: RIGHT}).status_code == 400

    @pytest.mark.parametrize("search", ["{}", "lane:limit:{}"])
    def test_facets_and_dates_are_the_same(self, admin, search):
        assert_alike(lambda guess: admin.get(LIST, {"q": search.format(guess)}))


def test_the_limit_choices_to_of_a_relation_opens_only_its_own_value(admin, monkeypatch):
    relation = Job._meta.get_field("failed_attempts")
    monkeypatch.setattr(relation, "limit_choices_to", {"kwargs__kind": "csv"})
    job = make_job(kwargs={"kind": "csv"})

    assert shown_ids(admin.get(LIST, {"kwargs__kind": "csv"})) == [job.pk]
    assert admin.get(LIST, {"kwargs__kind": "pdf"}).status_code == 400
