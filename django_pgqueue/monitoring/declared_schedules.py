"""For ``doctor``: the schedules in the code that workers would leave out, although no row shows a problem."""

import sys
from collections.abc import Iterator, Sequence
from typing import Any

from django.core import checks
from django.db import connections

from django_pgqueue.core.backends import valid_backends_in
from django_pgqueue.db.batches import write_isolating_errors
from django_pgqueue.db.ddl.schema import relations
from django_pgqueue.db.declarations import check_storable
from django_pgqueue.models import Schedule
from django_pgqueue.problems.detection import read_transaction
from django_pgqueue.problems.problem import Problem, Severity, quoted
from django_pgqueue.registry import dormant_schedule_modules
from django_pgqueue.schedules import runnable_definitions


def left_out(alias: str) -> Iterator[Problem]:
    """Yield a problem for each such schedule of the backends in the database *alias*. Import the tasks first."""
    yield from _never_imported()
    for backend in valid_backends_in(alias):
        definitions, errors = runnable_definitions(backend.alias, backend.settings.max_attempts)
        for name, error in errors.items():
            yield _problem(name, "workers cannot find its task", str(error))
        if definitions and relations(connections[alias], [Schedule._meta.db_table]):  # The first release has none.
            yield from _unstorable(alias, definitions)
            yield from _with_taken_names(alias, backend.alias, definitions)


def _never_imported() -> Iterator[Problem]:
    if checks.Warning("", id="django_pgqueue.W005").is_silenced():
        return
    for module, remedy in dormant_schedule_modules(are_imported=False).items():
        if module in sys.modules:  # Either the URLs have imported it, which isn't enough, or the tasks in a hidden way.
            text = f"The schedules in {module} probably do not run, because no tasks module seems to import it."
            yield Problem("unfit_schedule", Severity.INFO, text, remedy)
        else:
            text = f"The schedules in {module} do not run, because no tasks module imports it."
            yield Problem("unfit_schedule", Severity.ERROR, text, remedy)


def _unstorable(alias: str, definitions: dict[str, dict[str, Any]]) -> Iterator[Problem]:
    def check(names: Sequence[str]) -> None:
        with read_transaction(alias) as connection:
            check_storable(connection, {name: definitions[name] for name in names})

    for name, error in write_isolating_errors(sorted(definitions), check):
        reason = str(error).partition("\n")[0]  # The other lines may quote its arguments.
        yield _problem(name, f"the database cannot store it ({reason})", "Change its name or its arguments.")


def _with_taken_names(alias: str, backend: str, definitions: dict[str, dict[str, Any]]) -> Iterator[Problem]:
    with read_transaction(alias):
        taken = set(
            Schedule.objects.using(alias).filter(backend=backend, fingerprint=None).values_list("name", flat=True)
        )
    for name in sorted(taken & definitions.keys()):
        remedy = "Delete or rename that one, or give this one a name of its own: @schedule(..., name=...)."
        yield _problem(name, "a schedule that was created in the admin or the database has its name", remedy)


def _problem(name: str, cause: str, remedy: str) -> Problem:
    text = f"The schedule {quoted(name)} is declared in code but does not run, because {cause}."
    return Problem("unfit_schedule", Severity.ERROR, text, remedy)
