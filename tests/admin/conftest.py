from tests.commands.conftest import pgqueue  # noqa: F401
