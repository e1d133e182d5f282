"""The form field for how long a pause, an override or a gradual requeue lasts."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from django import forms
from django.utils.text import format_lazy
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_pgqueue.core.parsing import is_unix_time, parse_delay
from django_pgqueue.core.times import is_bare_number

UNITS = _("Units: s (seconds), m (minutes), h (hours), d (days).")


class PeriodField(forms.CharField):
    """
    A duration of at least *minimum* seconds, or ``None`` if the field is empty.

    It is a ``timedelta``, because the method that receives it would take the seconds of decades for a Unix time.
    """

    def __init__(self, *, minimum: int = 1, help_text: Any = "", **kwargs: Any) -> None:
        super().__init__(help_text=format_lazy("{} {}", help_text, UNITS), **kwargs)
        self.minimum = minimum

    def clean(self, value: Any) -> timedelta | None:
        text = super().clean(value)
        try:
            return timedelta(seconds=parse_delay(text, minimum=self.minimum)) if text else None
        except ValueError:  # The parser's messages aren't translated.
            if is_unix_time(text):
                message = gettext("The period must be a duration, but %(value)s looks like a Unix time.")
            else:
                message = gettext(
                    "The period must be a duration such as 90s, 1h30m or 2d, from %(minimum)d s to 95 years, "
                    "not %(value)s."
                )
            raise forms.ValidationError(message % {"value": f"{text!r:.80}", "minimum": self.minimum}) from None


def unit_warnings(form: forms.Form) -> Iterator[str]:
    """Yield a warning for each period in the valid *form* that has no unit. The form for a queue takes hours."""
    for field in form:
        if isinstance(field.field, PeriodField) and form.cleaned_data[field.name] and is_bare_number(field.data):
            text = gettext("%(field)s: %(value)s has no unit, so it was read as seconds. Add a unit, as in 30m or 2h.")
            yield text % {"field": field.label, "value": field.data.strip()}
