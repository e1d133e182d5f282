"""Admin themes from PyPI: every action can be clicked. The project is in theme_site/."""

import json

import pytest

from tests.support.documents import ROOT
from tests.support.packages import programs_with
from tests.support.projects import Project, new_database

SITE = ROOT / "tests" / "integrations" / "theme_site"
AFTER = {"hold": "held", "unhold": "pending", "cancel": "cancelled", "requeue": "pending"}

pytestmark = [pytest.mark.package, pytest.mark.django_db]


@pytest.mark.parametrize(
    ("theme", "release"),
    # From Django 6.1 on the page of a job has a list of actions, which Unfold does not know yet, and buttons before.
    [("jazzmin", "django<6.1"), ("jazzmin", "django==6.1.*"), ("unfold", "django<6.1")],
)
def test_every_verb_can_be_clicked(theme, release):
    programs = programs_with("django-jazzmin==4.*", "django-unfold", "html5lib", release)
    with new_database("themes") as (name, server):
        here = {"DATABASE_NAME": name, "DJANGO_SETTINGS_MODULE": "settings", "THEME": theme}
        site = Project(SITE, {**server, **here}, programs)
        site.run("python", "-m", "django", "migrate", "-v0")
        seen = json.loads(site.run("python", "scenario.py").splitlines()[-1])

    places = ("on its page", "in the list")
    assert seen == {f"{verb} {place}": [200, after] for place in places for verb, after in AFTER.items()}
