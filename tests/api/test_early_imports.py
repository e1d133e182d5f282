"""The app itself imports the modules that a project may first use after an upgrade has replaced their files."""

from unittest import mock

import pytest
from django.apps import apps


@pytest.mark.parametrize("name", ["logs", "middleware", "overrides", "sources"])
def test_a_public_module_is_imported_at_startup_without_the_admins_help(name):
    config = apps.get_app_config("django_pgqueue")

    with (
        mock.patch("django_pgqueue.apps.import_module") as import_module,
        mock.patch.object(config, "_call_when_all_are_ready"),
    ):
        config.ready()

    import_module.assert_any_call(f".{name}", "django_pgqueue")
