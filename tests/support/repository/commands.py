"""The parsers of the management commands, for tests that find their cases by introspection."""

from django.core.management import load_command_class


def parser_of(name):
    return load_command_class("django_pgqueue", name).create_parser("manage.py", name)


def subcommand_parsers():
    [parsers] = [action.choices for action in parser_of("pgqueue")._actions if isinstance(action.choices, dict)]
    return parsers
