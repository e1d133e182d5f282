"""The navigation bar, and the titles and breadcrumbs that share its names."""

import re

import pytest
from django.contrib.admin import AdminSite, ModelAdmin
from django.contrib.admin import site as default_site
from django.contrib.auth.models import Permission
from django.test.utils import isolate_apps
from django.urls import path

from django_pgqueue.admin import JobAdmin, WorkerAdmin, navigation, register_all
from django_pgqueue.models import Effect, Job, JobAttempt, Pause, Schedule, Worker
from tests.support.admin.pages import LIST, OVERVIEW, text_of, without_tags
from tests.support.jobs import make_job

from .conftest import MAIN_PAGES

JOB_PAGES = ["Jobs", "Dead letters", "Tasks", "Concurrency groups"]

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def bar_of(page):
    return "".join(re.findall(r'<nav class="pgqueue-navigation".*?</nav>', page, re.S))


def links_of(page):
    return {label: url for url, label in re.findall(r'<a href="(.*?)".*?>(.*?)</a>', bar_of(page))}


def marked_in(page):
    return re.findall(r'aria-current="(\w+)">(.*?)</a>', bar_of(page))


def breadcrumbs_of(page):
    [markup] = re.findall(r'class="breadcrumbs">(.*?)</(?:ol|div)>', page, re.S)
    return without_tags(markup.replace("&rsaquo;", ""))


@pytest.fixture
def serve(settings):
    def serve(site):
        settings.ROOT_URLCONF = (path("admin/", default_site.urls), path("other/", site.urls))

    return serve


@pytest.mark.system
@pytest.mark.parametrize("name", MAIN_PAGES)
def test_every_main_page_has_the_same_bar_and_one_name(admin, name):
    page = text_of(admin.get(MAIN_PAGES[name]))

    assert list(links_of(page).items()) == list(MAIN_PAGES.items())
    assert marked_in(page) == [("page", name)]
    assert re.findall(r"<h1.*?>(.*?)</h1>", page) == [name]
    assert re.search(rf"<title>(\(\d+\) )?{name} \|", page)
    assert breadcrumbs_of(page) == f"Home Background jobs {name}"


@pytest.mark.system
@pytest.mark.parametrize(
    ("address", "name"),
    [
        ("job/7/change/", "Jobs"),
        ("job/7/move/", "Jobs"),
        ("job/tasks/pause/", "Tasks"),
        ("job/groups/override/", "Concurrency groups"),
        ("schedule/add/", "Schedules"),
        ("pause/add/", "Paused queues"),
    ],
)
def test_other_pages_mark_the_main_page_above_them(admin, address, name):
    make_job(pk=7)

    page = text_of(admin.get(OVERVIEW + address))

    assert marked_in(page) == [("true", name)]
    assert breadcrumbs_of(page).startswith(f"Home Background jobs {name} ")


@pytest.mark.system
def test_each_permission_shows_exactly_the_pages_that_it_opens(make_staff):
    for permission in Permission.objects.filter(content_type__app_label="django_pgqueue"):
        client = make_staff(permission.codename)

        responses = {name: client.get(url) for name, url in MAIN_PAGES.items()}

        opened = [name for name, response in responses.items() if response.status_code == 200]
        for name in opened:
            assert list(links_of(text_of(responses[name]))) == opened, permission


@pytest.mark.parametrize(("method", "result"), [("has_module_permission", False), ("get_model_perms", {})])
def test_bar_omits_the_pages_that_a_project_hides(rf, django_user_model, monkeypatch, method, result):
    request = rf.get(OVERVIEW)
    request.user = django_user_model(is_superuser=True)
    pages = {
        Job: JOB_PAGES,
        Schedule: ["Schedules"],
        Worker: ["Workers"],
        Pause: ["Paused queues"],
        Effect: ["Effects"],
    }

    for model, hidden in pages.items():
        with monkeypatch.context() as patch:
            patch.setattr(type(default_site.get_model_admin(model)), method, lambda self, request: result)
            links = navigation.links(request, default_site)

        assert [link.label for link in links] == [name for name in MAIN_PAGES if name not in hidden]


def test_bar_needs_no_query_beyond_those_of_the_site(viewer, django_user_model, rf, django_assert_num_queries):
    request = rf.get(LIST)
    request.user = django_user_model.objects.get()
    default_site.each_context(request)

    with django_assert_num_queries(0):
        links = navigation.links(request, default_site)

    assert [link.label for link in links] == ["Overview", *JOB_PAGES]


@pytest.mark.system
@pytest.mark.parametrize("address", ["/admin/", "/admin/auth/user/", f"{LIST}?_popup=1"])
def test_projects_pages_and_popups_have_no_bar(admin, address):
    assert bar_of(text_of(admin.get(address))) == ""


@pytest.mark.system
class TestInAnotherSite:
    def test_links_stay_in_that_site(self, admin, serve):
        register_all(site := AdminSite("other"))
        serve(site)
        expected = {name: url.replace("/admin/", "/other/") for name, url in MAIN_PAGES.items()}

        for url in expected.values():
            assert links_of(text_of(admin.get(url))) == expected

    def test_bar_has_the_pages_that_the_site_has_registered(self, admin, serve):
        site = AdminSite("other")
        site.register(Worker, WorkerAdmin)
        site.register([Job, JobAttempt], ModelAdmin)
        serve(site)

        page = text_of(admin.get("/other/django_pgqueue/worker/"))

        assert list(links_of(page)) == ["Overview", "Jobs", "Workers", "Failed attempts"]

    def test_overview_is_left_out_if_the_site_hides_the_app(self, admin, serve):
        site = AdminSite("other")
        site.register(Job, JobAdmin, has_module_permission=lambda self, request: False)
        serve(site)

        assert admin.get("/other/django_pgqueue/").status_code == 404
        assert list(links_of(text_of(admin.get("/other/django_pgqueue/job/")))) == JOB_PAGES

    def test_proxy_links_to_its_own_pages(self, admin, serve):
        with isolate_apps("django_pgqueue"):

            class OldJob(Job):
                class Meta:
                    app_label = "django_pgqueue"
                    proxy = True

        register_all(site := AdminSite("other"))
        site.register(OldJob, JobAdmin)
        serve(site)

        page = text_of(admin.get("/other/django_pgqueue/oldjob/tasks/"))

        assert links_of(page)["Dead letters"] == "/other/django_pgqueue/oldjob/dead-letters/"
        assert marked_in(page) == [("page", "Tasks")]


@pytest.mark.system
@pytest.mark.parametrize(
    ("name", "template"),
    [
        ("Jobs", "admin/django_pgqueue/job/change_list.html"),
        ("Workers", "admin/change_list.html"),
    ],
)
def test_overriding_template_keeps_its_blocks_and_the_bar(admin, settings, tmp_path, name, template):
    (tmp_path / template).parent.mkdir(parents=True)
    (tmp_path / template).write_text(
        f'{{% extends "{template}" %}}'
        "{% block object-tools-items %}Our tool{% endblock %}"
        "{% block messages %}Our banner{{ block.super }}{% endblock %}"
    )
    settings.TEMPLATES = [settings.TEMPLATES[0] | {"DIRS": [tmp_path]}]

    page = text_of(admin.get(MAIN_PAGES[name]))

    assert "Our tool" in page and "Our banner" in page
    assert links_of(page) == MAIN_PAGES


@pytest.mark.system
def test_a_projects_template_for_the_whole_app_is_used_even_if_it_is_found_last(admin, settings):
    template = '{% extends "admin/change_list.html" %}{% block object-tools-items %}Our tool{% endblock %}'
    loaders = [
        "django.template.loaders.app_directories.Loader",
        ("django.template.loaders.locmem.Loader", {"admin/django_pgqueue/change_list.html": template}),
    ]
    [engine] = settings.TEMPLATES
    settings.TEMPLATES = [engine | {"APP_DIRS": False, "OPTIONS": engine["OPTIONS"] | {"loaders": loaders}}]

    assert "Our tool" in text_of(admin.get(MAIN_PAGES["Workers"]))
