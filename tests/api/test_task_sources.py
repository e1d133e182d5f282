"""A task source needs only the members that docs/internals/task-sources.md doesn't call optional."""

from types import SimpleNamespace

from django.apps import apps

from django_pgqueue import registry
from tests.support.app.tasks import nothing


def test_a_source_without_the_optional_members_gets_their_defaults(monkeypatch):
    tasks = {}
    config = SimpleNamespace(
        name="other",
        task_prefix="other",
        import_tasks=lambda: tasks.update(idle=nothing),
        find_task=tasks.get,
        task_names=tasks.keys,
    )
    monkeypatch.setattr(apps, "get_app_configs", lambda: [config])
    monkeypatch.setattr(registry, "_found", {})

    assert registry.import_errors() == {}

    assert registry.find("other:idle") is nothing
    assert registry.known_task_paths() == ["other:idle"]
    assert not registry.source_skips_checks()
    assert registry.sources_expecting_own_process("default") == []
    assert registry.expiry_in_source("other:idle", {}) is None
    assert registry.task_sources()["other"].watch_early_imports() is None
