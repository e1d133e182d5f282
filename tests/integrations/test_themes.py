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
    # Unfold doesn't support Django 6.1 yet.
    [("jazzmin", "django<6.1"), ("jazzmin", "django==6.1.*"), ("unfold", "django<6.1")],
)
def test_every_action_can_be_clicked(theme, release):
    programs = programs_with("django-jazzmin==4.*", "django-unfold", "html5lib", release)
    with new_database("themes") as (name, server):
        variables = {"DATABASE_NAME": name, "DJANGO_SETTINGS_MODULE": "settings", "THEME": theme}
        site = Project(SITE, {**server, **variables}, programs)
        site.run("python", "-m", "django", "migrate", "-v0")
        seen = json.loads(site.run("python", "scenario.py").splitlines()[-1])

    places = ("on its page", "in the list")
    assert (seen.pop("move on its page"), seen.pop("move all matching")) == ([200, 5], 200)
    assert seen == {f"{action} {place}": [200, after] for place in places for action, after in AFTER.items()}
