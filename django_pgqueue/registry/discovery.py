"""
Import the ``tasks`` module of each installed app, and the tasks of each `TaskSource`.

Workers import the ``tasks`` modules at startup to discover schedules, as Celery does. A task can be defined in another
module, but its schedule runs only if a ``tasks`` module imports it.
"""

import logging
import sys
import traceback
from importlib import import_module

from django.apps import apps
from django.tasks.base import Task
from django.utils.module_loading import module_has_submodule

from django_pgqueue.core.errors import is_keyboard_interrupt
from django_pgqueue.core.loggers import keeping_loggers_enabled
from django_pgqueue.core.outcomes import ErrorRecord
from django_pgqueue.exceptions import Interruption

from .sources import TaskSource, is_source, task_sources

logger = logging.getLogger("django_pgqueue")

# A tasks module that fails to import one of these was written for another task queue.
OTHER_QUEUES = {"celery", "django_rq", "dramatiq", "huey", "procrastinate", "rq"}


def import_task_modules() -> bool:
    """Import the tasks of each app. Log failures, and return whether all imports succeeded."""
    errors = import_errors()
    for name, error in errors.items():
        summary = ErrorRecord.of(error).summary
        text = "The tasks of %s cannot be imported, so their schedules do not run: %s"
        logger.error(text, name, summary, exc_info=error)
    return not errors


@keeping_loggers_enabled()
def import_errors() -> dict[str, BaseException]:
    """Import the tasks of each app, and return the errors by the name of the app."""
    prepare_sources()
    errors = {}
    # The sources come last, because a tasks module may add to their schedules.
    for config in sorted(apps.get_app_configs(), key=is_source):
        try:
            if is_source(config):
                TaskSource(config).import_tasks()
            elif config.module is not None and module_has_submodule(config.module, "tasks"):
                import_module(f"{config.name}.tasks")
        except BaseException as error:  # Rust extensions raise their own, and some modules call sys.exit()
            if is_interruption(error):
                raise
            if isinstance(error, ModuleNotFoundError) and error.name in OTHER_QUEUES:
                logger.debug("The tasks of %s are for %s, which is not installed.", config.name, error.name)
            else:
                errors[config] = error
    # A circular import can fail for one app, and succeed when a later app starts it from another module.
    return {
        config.name: error
        for config, error in errors.items()
        if is_source(config) or f"{config.name}.tasks" not in sys.modules
    }


@keeping_loggers_enabled()
def prepare_sources() -> None:
    """Let each `TaskSource` prepare the calling thread for importing the ``tasks`` modules."""
    for source in task_sources().values():
        try:
            source.prepare_imports()
        except BaseException as error:  # Its import_tasks() reports the error.
            if is_interruption(error):
                raise
            logger.debug("The %s tasks could not be prepared.", source.task_prefix, exc_info=True)


def is_interruption(error: BaseException) -> bool:
    """
    Whether *error* is aimed at the caller, such as a task that enqueues another, rather than caused by the import.
    """
    return isinstance(error, Interruption) or is_keyboard_interrupt(error)


def is_importing_tasks() -> bool:
    """Return whether the caller runs as part of the import of an app's ``tasks`` module."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    module_names = {each.f_globals.get("__name__") for each in frames if each.f_code.co_name == "<module>"}
    return any(f"{config.name}.tasks" in module_names for config in apps.get_app_configs())


def known_task_paths() -> list[str]:
    """Return the paths of the tasks that `import_task_modules` has imported or a source has, in alphabetical order."""
    modules = [sys.modules.get(f"{config.name}.tasks") for config in apps.get_app_configs()]
    tasks = [value for module in modules if module is not None for value in vars(module).values()]
    provided = {f"{prefix}:{name}" for prefix, source in task_sources().items() for name in source.task_names()}
    return sorted({task.module_path for task in tasks if isinstance(task, Task)} | provided)
