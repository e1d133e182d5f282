"""
Call the apps that provide the tasks of other frameworks. docs/internals/task-sources.md describes them.

Their configs need no base class, and may lack some members. `TaskSource` supplies the defaults.
"""

from collections.abc import Iterable
from datetime import datetime
from typing import Any

from django.apps import AppConfig, apps
from django.tasks.base import Task


class TaskSource:
    """Wraps the *config* of an app that provides the tasks whose ``module_path`` is ``f"{task_prefix}:{name}"``."""

    def __init__(self, config: Any) -> None:
        self._config = config
        self.task_prefix: str = config.task_prefix

    def import_tasks(self) -> None:
        """Load the tasks and declare their schedules. This is the counterpart of importing a ``tasks`` module."""
        self._config.import_tasks()

    def find_task(self, name: str) -> Task | None:
        """Return the task with this name, or ``None``. The name is read from a row, so it must not be imported."""
        return self._config.find_task(name)

    def task_names(self) -> Iterable[str]:
        """Return the names of the tasks to offer to operators."""
        return self._config.task_names()

    # The optional members

    @property
    def skips_checks(self) -> bool:
        """Whether workers start as with ``--skip-checks``."""
        return getattr(self._config, "skips_checks", False)

    def expects_own_process(self, backend: str) -> bool:
        """Whether the workers of *backend* require ``--concurrency``."""
        return self._call_optional("expects_own_process", backend, default=False)

    def prepare_imports(self) -> None:
        """Prepare the calling thread for importing the ``tasks`` modules."""
        self._call_optional("prepare_imports")

    def expiry_of(self, metadata: dict[str, Any]) -> datetime | None:
        """Read a job's expiry from its *metadata*."""
        return self._call_optional("expiry_of", metadata)

    def name_in_assertion(self, task: object) -> str | None:
        """Return the name of *task* if it is one of the other framework's, so that a test can look for its jobs."""
        return self._call_optional("name_in_assertion", task)

    def watch_early_imports(self) -> Any:
        """Return an `ImportWatch` for ``--preload all``, or ``None``. See `worker.early_fork`."""
        return self._call_optional("watch_early_imports")

    def _call_optional(self, name: str, *args: object, default: object = None) -> Any:
        method = getattr(self._config, name, None)
        return default if method is None else method(*args)


def task_sources() -> dict[str, TaskSource]:
    """Return the installed sources by their prefix."""
    sources = map(TaskSource, filter(is_source, apps.get_app_configs()))
    return {source.task_prefix: source for source in sources}


def is_source(config: AppConfig) -> bool:
    return hasattr(config, "task_prefix")


def sources_expecting_own_process(backend: str) -> list[str]:
    """Return the prefixes of the sources whose tasks run on *backend*, and may not be thread-safe."""
    return [prefix for prefix, source in task_sources().items() if source.expects_own_process(backend)]


def source_skips_checks() -> bool:
    """Return whether a `TaskSource` asks workers to start as with ``--skip-checks``."""
    return any(source.skips_checks for source in task_sources().values())


def expiry_in_source(task_path: str, metadata: object) -> datetime | None:
    """Return when a job expires if its `TaskSource` keeps that time in the *metadata*."""
    source = task_sources().get(task_path.partition(":")[0])
    return source.expiry_of(metadata) if source is not None and isinstance(metadata, dict) else None
