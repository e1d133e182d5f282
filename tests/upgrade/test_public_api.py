"""Everything that a release made public keeps working. released_api.txt lists it, as site/public_api.py prints it."""

from pathlib import Path

import pytest

from tests.support.releases import RELEASES

RELEASED = set((Path(__file__).parent / "released_api.txt").read_text().splitlines())


def public_api(site, release=None):
    site.install(release)
    return set(site.python("public_api.py").splitlines())


@pytest.mark.system
def test_nothing_that_was_released_is_missing_or_changed(site):
    assert sorted(RELEASED - public_api(site)) == []


@pytest.mark.history
def test_the_list_covers_the_last_release(site):
    """That release passed the test above, so it has the names of all earlier ones."""
    assert sorted(public_api(site, [*RELEASES][-1]) - RELEASED) == []
