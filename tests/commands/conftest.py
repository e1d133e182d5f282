import pytest
from django.core.management import call_command


@pytest.fixture
def pgqueue(capsys):
    """Call the command, check its exit *code*, if any, and return its output. ``errors`` has its standard error."""

    def call(*arguments, code=0, **options):
        capsys.readouterr()
        exit_code = 0
        try:
            call_command("pgqueue", *arguments, **options)
        except SystemExit as exited:
            exit_code = exited.code
        output, call.errors = capsys.readouterr()
        assert code in (None, exit_code), output + call.errors
        return output

    return call
