"""On a phone, a list has no columns. Each row is a card, which shows a label above each value."""

from collections.abc import Callable, Iterable
from typing import Any

from django.contrib import admin
from django.contrib.admin.utils import display_for_value, label_for_field, lookup_field
from django.contrib.admin.views.main import ChangeList
from django.db import models
from django.utils.html import format_html
from django.utils.text import capfirst

from .identifiers import replace_columns


def labeled(label: Any, value: str) -> str:
    return format_html('<span data-label="{}">{}</span>', capfirst(label), value)


def label_columns(changelist: ChangeList, names: Iterable[str]) -> None:
    """Label the values of the columns *names*, which may be fields, or methods that a subclass has overridden."""
    replace_columns(changelist, {name: _labeled_column(changelist, name) for name in names})


def _labeled_column(changelist: ChangeList, name: str) -> Callable[[models.Model], str]:
    model_admin = changelist.model_admin
    label, method = label_for_field(name, changelist.model, model_admin, return_attr=True)
    empty = getattr(method, "empty_value_display", model_admin.get_empty_value_display())

    @admin.display(description=label, ordering=changelist.get_ordering_field(name))
    def column(row: models.Model) -> str:
        value = lookup_field(name, row, model_admin)[2]
        return labeled(label, display_for_value(value, empty, getattr(method, "boolean", False)) or empty)

    column.__name__ = name  # Django uses it for the CSS classes.
    return column
