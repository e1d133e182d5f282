"""Resolving stored task paths, which is restricted to the packages of installed apps."""

import shutil
import sys
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest
from django.contrib.auth.models import Group, update_last_login
from django.core.mail import send_mail
from django.tasks.base import Task as FrameworkTask
from django.tasks.exceptions import InvalidTask
from django.views.decorators.debug import sensitive_variables

import django_pgqueue
from django_pgqueue import registry, schedules
from django_pgqueue.exceptions import TaskTimeout
from django_pgqueue.testing import run_jobs
from django_pgqueue.worker.child.startup.schedule_sync import read_schedules
from tests.support.app import tasks
from tests.support.helpers import InThread, row
from tests.support.jobs import enqueue

TASK = "from django_pgqueue import task\n\n@task\ndef index():\n    return 'indexed'\n"
SCHEDULED = "from django_pgqueue import schedule\n" + TASK.replace("@task", "@schedule({})\n@task")
SEARCH = """
from engine.apps import EngineConfig

class SearchConfig(EngineConfig):
    name = "search"
    default = True
"""
PACKAGES = {
    "engine/apps.py": "from django.apps import AppConfig\n\nclass EngineConfig(AppConfig):\n    name = 'engine'\n",
    "engine/tasks.py": TASK,
    "engine/jobs/nightly.py": TASK,
    "engine_tools/tasks.py": TASK,  # A similar name.
    "search/apps.py": SEARCH,
    "search/tasks.py": TASK,
    "search/panics.py": "class PanicException(BaseException): ...\n\nraise PanicException('no GPU')\n",
    "search/mute.py": "class Mute(Exception):\n    __str__ = None\n\nraise Mute\n",
    "search/slow.py": "from django_pgqueue.exceptions import TaskTimeout\n\nraise TaskTimeout\n",
    "search/typed.py": "raise KeyboardInterrupt\n",
    "standalone.py": "from django.apps import AppConfig\n\nclass Config(AppConfig):\n    name = 'search'\n",
    "outsider/tasks.py": TASK,
    "outsider/jobs.py": TASK,
    "folder/shop/tasks.py": SCHEDULED.format("every='1h'"),
    "folder/shop/named.py": SCHEDULED.format("every='1h', name='hourly'"),
    "folder/shop/jobs/__init__.py": TASK,
}


@pytest.fixture
def packages(tmp_path, monkeypatch):
    """Make PACKAGES importable, and remove them from sys.modules afterward."""
    before = set(sys.modules)
    monkeypatch.syspath_prepend(tmp_path)
    for name, text in PACKAGES.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        for folder in path.relative_to(tmp_path).parents[:-1]:
            (tmp_path / folder / "__init__.py").touch()
    yield
    for name in set(sys.modules) - before:
        if not name.startswith("django_pgqueue."):
            del sys.modules[name]


@pytest.fixture
def search_app(packages, settings):
    """Install an app whose AppConfig subclasses one from an uninstalled package, as Wagtail's search app does."""
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "search"]


@pytest.mark.usefixtures("search_app")
@pytest.mark.parametrize("module", ["search.tasks", "engine.tasks", "engine.jobs.nightly"])
def test_task_is_found_in_package_of_app_config_base_class(module):
    found = registry.find(f"{module}.index")

    assert found.call() == "indexed"


@pytest.mark.usefixtures("search_app")
@pytest.mark.parametrize("module", ["engine_tools.tasks", "outsider.tasks", "django.contrib.flatpages.models", "os"])
def test_other_modules_are_not_imported(module):
    imported = module in sys.modules

    with pytest.raises(registry.UnknownTask, match="not in a module of an installed app"):
        registry.find(f"{module}.index")

    assert (module in sys.modules) == imported


@pytest.mark.usefixtures("packages")
def test_top_level_app_config_allows_no_other_modules(settings):
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "standalone.Config"]

    assert registry.find("search.tasks.index").call() == "indexed"
    with pytest.raises(registry.UnknownTask, match="not in a module of an installed app"):
        registry.find("engine.tasks.index")


@pytest.mark.usefixtures("packages", "db")
@pytest.mark.parametrize(
    ("module", "package"),
    [("outsider.tasks", "outsider"), ("outsider.jobs", "outsider"), ("engine.jobs.nightly", "engine.jobs")],
)
def test_unreachable_task_suggests_installed_apps_entry(module, package, settings):
    """The module is imported in this process, but it may not be in a worker."""
    task = import_module(module).index

    with pytest.raises(InvalidTask, match=f"Add '{package}' to INSTALLED_APPS"):
        task.enqueue()

    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, package]
    assert task.enqueue().id


@pytest.fixture
def shop_in_a_folder(packages, tmp_path, monkeypatch, settings):
    """Install an app that can be imported both as ``shop`` and as ``folder.shop``."""
    monkeypatch.syspath_prepend(tmp_path / "folder")
    for name in [name for name in sys.modules if name.partition(".")[0] == "shop"]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setattr(schedules, "declared_outside_tasks", set())
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "shop"]
    with mock.patch.dict(schedules.declared, clear=True):
        yield


@pytest.mark.usefixtures("shop_in_a_folder")
@pytest.mark.parametrize("module", ["shop.tasks", "shop.jobs"])
def test_a_module_of_an_installed_app_must_be_imported_under_its_name(module):
    with pytest.raises(InvalidTask, match=f"Import its module as '{module}', not as 'folder.{module}'.$"):
        import_module(f"folder.{module}").index.enqueue()


@pytest.mark.usefixtures("shop_in_a_folder")
@pytest.mark.parametrize(("other_apps", "running"), [([], ["shop"]), (["folder"], ["shop", "folder.shop"])])
def test_both_copies_of_a_schedule_are_warned_about_and_run_if_they_can(settings, caplog, other_apps, running):
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, *other_apps]
    import_module("shop.tasks")
    read_schedules("default", is_complete=False)
    assert not caplog.text

    import_module("folder.shop.tasks")
    found = read_schedules("default", is_complete=False)

    assert list(found.definitions) == [f"{package}.tasks.index" for package in running]
    assert "more than once. One module is imported as 'folder.shop.tasks' and as 'shop.tasks'." in caplog.text
    assert "INSTALLED_APPS" not in caplog.text


@pytest.mark.usefixtures("shop_in_a_folder")
def test_the_copy_of_a_named_schedule_is_not_told_to_take_another_name():
    import_module("shop.named")

    with pytest.raises(InvalidTask, match=r"two schedules 'hourly'\. One module is imported as"):
        import_module("folder.shop.named")


class Task:
    """A task from another framework, such as django-tasks on a Django version that has django.tasks."""

    module_path, func = "tests.support.app.tasks.foreign", tasks.add.func


@pytest.mark.parametrize(
    "function",
    [send_mail, shutil.rmtree, sensitive_variables()(send_mail), Path.unlink, update_last_login, Group.natural_key],
)
def test_a_librarys_function_gets_the_same_advice_inside_and_outside_installed_apps(function):
    with pytest.raises(InvalidTask, match="call it from a task of your own") as excinfo:
        registry.check_reachable(django_pgqueue.task(function))

    assert "INSTALLED_APPS" not in str(excinfo.value) and "builtins" not in str(excinfo.value)


def test_non_task_error_suggests_decorator(monkeypatch):
    foreign = Task()
    monkeypatch.setattr(tasks, "foreign", foreign, raising=False)
    kind = type(foreign)

    with pytest.raises(InvalidTask) as excinfo:
        registry.check_reachable(Task())

    framework = FrameworkTask.__module__.removesuffix(".base")
    assert f"is a {kind.__name__} of {kind.__module__}. Decorate the function with @task of {framework} or" in str(
        excinfo.value
    )


@pytest.mark.usefixtures("search_app", "db")
@pytest.mark.parametrize("module", ["search.panics", "search.mute"])
def test_job_stays_pending_whatever_import_raises(module):
    """Rust extensions raise their own BaseException subclass."""
    job_id = enqueue(task_path=f"{module}.index", max_attempts=1)

    run_jobs()

    status, error = row(job_id, "status", "last_error")
    assert (status, error[:44]) == ("pending", f"UnknownTask: The module of '{module}.index' cannot"[:44])


@pytest.mark.usefixtures("search_app")
@pytest.mark.parametrize(("module", "error"), [("search.slow", TaskTimeout), ("search.typed", KeyboardInterrupt)])
def test_interruption_during_import_propagates(module, error):
    with pytest.raises(error):
        registry.find(f"{module}.index")


@pytest.mark.usefixtures("search_app")
def test_keyboard_interrupt_outside_main_thread_is_import_error():
    """Only the module itself can have raised it there, and it must not end a slot's thread."""
    finding = InThread(lambda: registry.find("search.typed.index"))

    with pytest.raises(registry.UnknownTask, match=r"cannot be imported: .*KeyboardInterrupt"):
        finding.result()
