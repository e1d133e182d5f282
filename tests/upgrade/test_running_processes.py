"""A module that is imported after an upgrade may not fit those that the process has loaded before."""

import pytest

from tests.support.releases import RELEASES


@pytest.mark.system
def test_a_web_process_imports_none_of_our_modules_after_startup(site):
    site.install()
    site.python("web_process.py", "migrate")

    assert site.python("web_process.py", "enqueue", "celery", "admin").splitlines()[-1] == "Imported:"


@pytest.mark.history
@pytest.mark.parametrize("release", sorted({"0.10.0", "0.11.0", [*RELEASES][-1]}))
def test_a_released_process_keeps_working_after_the_installation(site, release):
    site.install()
    site.python("web_process.py", "migrate")
    (site.folder / "django_pgqueue").rename(site.folder / "next")
    site.install(release)
    more = [] if release == "0.10.0" else ["admin", "check_migrations"]  # They need modules that have moved since.

    output = site.python("web_process.py", "enqueue", "celery", "render", *more, REPLACEMENT="next")

    assert "Traceback" not in output
