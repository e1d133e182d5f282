"""Every way to create a job, with everything that must hold for it. The package's docstring explains the method."""

import inspect
import json
import os
import re
import sys

import pytest

from django_pgqueue import task
from tests.settings import database_url
from tests.support.projects.project import Project, new_database
from tests.support.repository.documents import ROOT

from .columns import COLUMNS
from .table import EXCEPTIONS, LABELS, OPTIONS_WITHOUT_COLUMN, Documented, Refused, cells_of

PATIENCE_SECONDS = 540  # CI ends a test after ten minutes.
CHOSEN = [label for label in LABELS if re.search(os.environ.get("COMBINATIONS", ""), label) and cells_of(label)]
if os.environ.get("REUSE_CONNECTIONS") == "persistent":
    CHOSEN = [label for label in CHOSEN if not label.endswith("-tenant")]
DOCUMENTED = {"-".join(names): each for names, each in EXCEPTIONS.items() if isinstance(each, Documented)}


@pytest.fixture(scope="module")
def problems(django_db_setup, django_db_blocker, tmp_path_factory):
    """The problems of each cell, by its label. The workers' logs are in the temporary folder ``combinations``."""
    folder = tmp_path_factory.mktemp("combinations")
    with django_db_blocker.unblock(), new_database("combinations") as (database, _):
        environment = {
            "COMBINATIONS_DATABASE": database,
            "COMBINATIONS_FOLDER": str(folder),
            "DATABASE_URL": database_url,
            "DJANGO_SETTINGS_MODULE": "tests.combinations.settings",
        }
        with Project(ROOT, environment).running(sys.executable, "-m", "tests.combinations", *CHOSEN) as program:
            assert program.wait(PATIENCE_SECONDS) == 0
    return json.loads((folder / "problems.json").read_text())


@pytest.mark.system
@pytest.mark.django_db
@pytest.mark.parametrize("label", CHOSEN)
def test_the_cell_passes_or_is_refused(problems, label):
    exception = EXCEPTIONS.get(tuple(label.split("-")))

    if isinstance(exception, Refused):
        assert problems[label]
        assert all(each.startswith("Refused: ") and exception.message in each for each in problems[label])
    elif problems[label]:
        pytest.fail("\n\n".join(problems[label]), pytrace=False)


@pytest.mark.parametrize("label", DOCUMENTED)
def test_the_manual_states_the_exception(label):
    exception = DOCUMENTED[label]

    page = " ".join((ROOT / "docs" / exception.page).read_text().split())

    assert exception.quote in page


def test_every_exception_names_a_cell():
    assert {"-".join(names) for names in EXCEPTIONS} <= LABELS.keys()


def test_every_option_of_a_task_has_a_column():
    parameters = inspect.signature(task).parameters.values()
    options = {each.name for each in parameters if each.kind is each.KEYWORD_ONLY}

    with_column = {option for column in COLUMNS for option in column.options}

    assert options - with_column == OPTIONS_WITHOUT_COLUMN.keys()
