"""Import the files that a page of the documentation shows, so that tests can call them."""

import sys
import types
from importlib.util import module_from_spec, spec_from_file_location

import pytest
from django.core.checks.registry import registry as check_registry
from django.db import connection
from django.test.utils import isolate_apps

from django_pgqueue import registry
from django_pgqueue.models import task_paths
from django_pgqueue.signals import worker_process_started
from tests.support.repository.documents import DOCS, blocks

PACKAGE = "tests.support.app.shop"  # Tasks must be inside an installed app.


class Payments(types.ModuleType):
    """A fake payment provider that records its calls."""

    def __init__(self):
        super().__init__(f"{PACKAGE}.payments")
        self.charged = []
        self.gifts = []

    def charge(self, cents, *, idempotency_key):
        self.charged.append((cents, idempotency_key))
        return len(self.charged)

    def send_gift(self, order_id):
        self.gifts.append(order_id)


@pytest.fixture
def shop(request, monkeypatch, settings):
    """
    Build a package, and its tables, from the ``# shop/...`` blocks of the test class's *document*, if it has one.

    The class's *given* has the name and the source of each module that the page leaves to the reader.
    """
    settings.MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
    monkeypatch.setattr(registry, "_found", {})
    monkeypatch.setattr(check_registry, "deployment_checks", set(check_registry.deployment_checks))
    monkeypatch.setattr(worker_process_started, "receivers", [*worker_process_started.receivers])
    monkeypatch.setenv("METRICS_TOKEN", "a long secret")
    package = types.ModuleType(PACKAGE)
    package.__path__ = []
    package.payments = Payments()
    files = {"payments": package.payments}
    monkeypatch.setitem(sys.modules, PACKAGE, package)
    with isolate_apps("tests.support.app") as apps:
        for name, text, place in _sources(request.cls):
            if name not in files:
                # Python warns when a traceback passes through a module without a loader.
                files[name] = module_from_spec(spec_from_file_location(f"{PACKAGE}.{name}", f"{name}.py"))
                setattr(package, name, files[name])
            monkeypatch.setitem(sys.modules, f"{PACKAGE}.{name}", files[name])
            files[name].__package__ = PACKAGE
            exec(compile(text, place, "exec"), vars(files[name]))
        models = list(apps.get_models())
        with connection.schema_editor() as editor:
            for model in models:
                editor.create_model(model)
        yield package
        with connection.schema_editor() as editor:
            for model in reversed(models):
                editor.delete_model(model)
    # The next package may have as many modules, so that the cached tasks would seem current.
    task_paths._imported_tasks.cache_clear()
    task_paths._imported_task_paths.cache_clear()


def _sources(test_class):
    for name, text in getattr(test_class, "given", ()):
        yield name, text, f"{name}.py"
    if not hasattr(test_class, "document"):
        return
    for block in blocks(DOCS / test_class.document, "python"):
        if block.file_name:
            yield block.file_name.removeprefix("shop/").removesuffix(".py"), block.text, block.place
