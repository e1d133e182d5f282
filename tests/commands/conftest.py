import pytest
from django.core.management import call_command


@pytest.fixture
def pgqueue(capsys):
    """Call the command, check its exit *code* and return its output. ``pgqueue.errors`` has its standard error."""

    def call(*arguments, code=0, **options):
        capsys.readouterr()
        exit_code = 0
        try:
            call_command("pgqueue", *arguments, **options)
        except SystemExit as exited:
            exit_code = exited.code
        output, call.errors = capsys.readouterr()
        assert exit_code == code, output + call.errors
        return output

    return call
