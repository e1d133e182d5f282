"""
Show the identifiers in a list as plain digits.

With ``USE_THOUSAND_SEPARATOR``, Django shows an ID as 12,345, which no search or command accepts. A method of the admin
can't replace a field of the same name, and projects name these fields in their own ``list_display``. So the columns are
replaced once the list has been built.
"""

from collections.abc import Callable, Mapping

from django.contrib import admin
from django.contrib.admin.views.main import ChangeList
from django.db import models

IDENTIFIERS = ("id", "job_id", "process_id")


def unlocalize_identifiers(changelist: ChangeList) -> None:
    columns = {field.name: _text_column(field) for field in changelist.opts.fields if field.name in IDENTIFIERS}
    replace_columns(changelist, columns)


def replace_columns(changelist: ChangeList, columns: Mapping[str, Callable[..., str | None]]) -> None:
    for option in ("list_display", "list_display_links", "sortable_by"):
        if names := getattr(changelist, option):
            setattr(changelist, option, [columns.get(name, name) for name in names])


def _text_column(field: models.Field) -> Callable[[models.Model], str | None]:
    @admin.display(description=field.verbose_name, ordering=field.name)
    def column(row: models.Model) -> str | None:
        value = field.value_from_object(row)
        return None if value is None else str(value)

    column.__name__ = field.name  # Django uses it for the CSS classes.
    return column
