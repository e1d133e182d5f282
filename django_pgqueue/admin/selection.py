"""Read from a posted list which jobs the user has selected for an action."""

from django import forms
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.http import HttpRequest


def selects_across(request: HttpRequest) -> bool:
    """Whether the action applies to all jobs that match the filters rather than to the selected ones."""
    return forms.BooleanField(required=False).clean(request.POST.get("select_across"))


def selected_ids(request: HttpRequest) -> list[str]:
    return request.POST.getlist(ACTION_CHECKBOX_NAME)
