"""A function is dropped only when the last release no longer expects it."""

import pytest

from tests.support.projects.releases import LAST_RELEASE

MISSING = """
from django_pgqueue.monitoring.doctor import examine

print(*(each.text for each in examine("default") if each.kind == "missing_trigger"), end="")
"""


@pytest.mark.history
def test_the_last_release_misses_nothing_in_the_new_schema(site):
    site.install()
    site.migrate()

    site.install(LAST_RELEASE)

    assert site.shell(MISSING) == ""
