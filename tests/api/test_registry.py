"""Which tasks a stored path can reach: those of the packages that the installed apps stand for."""

import sys
from importlib import import_module

import pytest

from django_pgqueue import registry
from django_pgqueue.compat import InvalidTask
from django_pgqueue.compat import Task as FrameworkTask
from django_pgqueue.exceptions import TaskTimeout
from django_pgqueue.testing import run_jobs
from tests.support.app import tasks
from tests.support.helpers import InThread, enqueue, row

TASK = "from django_pgqueue import task\n\n@task\ndef index():\n    return 'indexed'\n"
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
    "engine_tools/tasks.py": TASK,  # of a similar name
    "search/apps.py": SEARCH,
    "search/tasks.py": TASK,
    "search/panics.py": "class PanicException(BaseException): ...\n\nraise PanicException('no GPU')\n",
    "search/mute.py": "class Mute(Exception):\n    __str__ = None\n\nraise Mute\n",
    "search/slow.py": "from django_pgqueue.exceptions import TaskTimeout\n\nraise TaskTimeout\n",
    "search/typed.py": "raise KeyboardInterrupt\n",
    "settled.py": "from django.apps import AppConfig\n\nclass Config(AppConfig):\n    name = 'search'\n",
    "outsider/tasks.py": TASK,
    "outsider/jobs.py": TASK,
}


@pytest.fixture
def packages(tmp_path, monkeypatch):
    """Packages that can be imported; what of them was is forgotten in the end."""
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
        del sys.modules[name]


@pytest.fixture
def search_app(packages, settings):
    """An installed app whose config subclasses the one of a package that is not installed, as Wagtail's search."""
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "search"]


@pytest.mark.usefixtures("search_app")
@pytest.mark.parametrize("module", ["search.tasks", "engine.tasks", "engine.jobs.nightly"])
def test_a_task_is_found_in_the_package_that_defines_the_base_of_an_apps_config(module):
    found = registry.find(f"{module}.index")

    assert found.call() == "indexed"


@pytest.mark.usefixtures("search_app")
@pytest.mark.parametrize("module", ["engine_tools.tasks", "outsider.tasks", "django.contrib.flatpages.models", "os"])
def test_no_other_module_is_imported(module):
    imported = module in sys.modules

    with pytest.raises(registry.UnknownTask, match="not in a module of an installed app"):
        registry.find(f"{module}.index")

    assert (module in sys.modules) == imported


@pytest.mark.usefixtures("packages")
def test_a_config_outside_of_packages_opens_no_other_module(settings):
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "settled.Config"]

    assert registry.find("search.tasks.index").call() == "indexed"
    with pytest.raises(registry.UnknownTask, match="not in a module of an installed app"):
        registry.find("engine.tasks.index")


@pytest.mark.usefixtures("packages", "db")
@pytest.mark.parametrize(
    ("module", "package"),
    [("outsider.tasks", "outsider"), ("outsider.jobs", "outsider"), ("engine.jobs.nightly", "engine.jobs")],
)
def test_what_is_out_of_reach_says_at_enqueue_what_to_add_to_which_setting(module, package, settings):
    """Although it has been imported already: a worker may not have."""
    task = import_module(module).index

    with pytest.raises(InvalidTask, match=f"Add '{package}' to INSTALLED_APPS"):
        task.enqueue()

    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, package]
    assert task.enqueue().id


class Task:
    """Of another framework, such as django-tasks beside a Django that has its own."""

    module_path, func = "tests.support.app.tasks.foreign", tasks.add.func


@pytest.mark.parametrize("foreign", [Task(), tasks.add.func], ids=["task", "function"])
def test_what_is_no_task_says_how_to_make_it_one(monkeypatch, foreign):
    monkeypatch.setattr(tasks, "foreign", foreign, raising=False)
    kind = type(foreign)

    with pytest.raises(InvalidTask) as refusal:
        registry.check_reachable(Task())

    framework = FrameworkTask.__module__.removesuffix(".base")
    assert f"is a {kind.__name__} of {kind.__module__}. Decorate the function with @task of {framework} or" in str(
        refusal.value
    )


@pytest.mark.usefixtures("search_app", "db")
@pytest.mark.parametrize("module", ["search.panics", "search.mute"])
def test_a_job_waits_while_its_module_cannot_be_imported_whatever_that_raises(module):
    """Extensions in Rust raise a BaseException of their own."""
    job_id = enqueue(task_path=f"{module}.index", max_attempts=1)

    run_jobs()

    status, error = row(job_id, "status", "last_error")
    assert (status, error[:44]) == ("pending", f"UnknownTask: The module of '{module}.index' cannot"[:44])


@pytest.mark.usefixtures("search_app")
@pytest.mark.parametrize(("module", "error"), [("search.slow", TaskTimeout), ("search.typed", KeyboardInterrupt)])
def test_what_ends_the_caller_while_it_imports_a_module_is_no_fault_of_the_module(module, error):
    with pytest.raises(error):
        registry.find(f"{module}.index")


@pytest.mark.usefixtures("search_app")
def test_no_ctrl_c_reaches_another_thread():
    """Where only the module itself can have raised it: a slot must not end."""
    finding = InThread(lambda: registry.find("search.typed.index"))

    with pytest.raises(registry.UnknownTask, match=r"cannot be imported: .*KeyboardInterrupt"):
        finding.result()
