"""The last release and the current one read each other's effects, without repeating them."""

import pytest

from tests.support.projects.releases import LAST_RELEASE

pytestmark = pytest.mark.history

CALL = """
from decimal import Decimal
from django_pgqueue import once
print(repr(once(%r, lambda: %s)))
"""


def test_both_releases_read_the_results_that_the_other_has_stored(site):
    def once(key, returned="1 / 0"):
        return site.shell(CALL % (key, returned)).strip()

    site.install(LAST_RELEASE)
    site.migrate()
    once("earlier", "['1.50', 2]")
    site.install()
    site.migrate()
    assert (once("earlier"), once("typed", "[Decimal('1.50'), 2]")) == ("['1.50', 2]", "[Decimal('1.50'), 2]")

    site.install(LAST_RELEASE)
    assert (once("typed"), once("meanwhile", "3")) == ("['1.50', 2]", "3")

    site.install()
    assert (once("typed"), once("meanwhile")) == ("[Decimal('1.50'), 2]", "3")
