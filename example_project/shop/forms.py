from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4, uuid5

from django import forms
from django.conf import settings

from .models import Order
from .payments import CARDS, GOOD_CARD
from .spreadsheets import Unreadable, parse_euros, read_rows

IMPORT_COLUMNS = {
    "name": {"name", "customer"},
    "email": {"email", "emailaddress"},
    "item": {"item"},
    "total": {"total", "totaleur", "totaleuro", "totaleuros", "totalineur", "totalineuro", "totalineuros"},
}
MAX_IMPORT_MEGABYTES = 2
MAX_IMPORT_ROWS = 10_000
MAX_REPORTED_PROBLEMS = 10


class SubmitOnceForm(forms.Form):
    """A form whose repeated submissions, as from a double click, can be recognized."""

    form_id = forms.UUIDField(initial=uuid4, required=False, widget=forms.HiddenInput)

    def submission_key(self, values: object) -> UUID:
        """
        Return a key for a unique column. It repeats only if the same page sends the same *values* again.

        The values are part of it because someone may go back to the page and enter others.
        """
        return uuid5(self.cleaned_data["form_id"] or uuid4(), repr(values))


class OrderForm(SubmitOnceForm, forms.ModelForm):
    card = forms.ChoiceField(choices=CARDS, initial=GOOD_CARD, widget=forms.RadioSelect)

    class Meta:
        model = Order
        fields = ("name", "email", "item", "total")
        widgets = {
            "name": forms.TextInput(attrs={"autocomplete": "name", "dir": "auto"}),
            "email": forms.EmailInput(attrs={"autocomplete": "email"}),
            "item": forms.TextInput(attrs={"dir": "auto"}),
        }
        if settings.REJECTED_DOMAIN:
            help_texts = {"email": f"The mail server of “make run” rejects addresses at {settings.REJECTED_DOMAIN}."}


class ImportedOrderForm(forms.ModelForm):
    """One row of an imported file."""

    total = forms.CharField()

    class Meta:
        model = Order
        fields = ("name", "email", "item", "total")

    def clean_total(self) -> Decimal:
        try:
            return parse_euros(self.cleaned_data["total"])
        except ValueError as error:
            raise forms.ValidationError(str(error)) from None


class ImportForm(SubmitOnceForm):
    """A file of orders. Every row is validated here, so that a file with a problem imports nothing."""

    file = forms.FileField(
        label="CSV file",
        help_text=f"Up to {MAX_IMPORT_ROWS:,} orders in UTF-8, with the columns {', '.join(IMPORT_COLUMNS)}.",
        widget=forms.FileInput(attrs={"accept": ".csv,.tsv,.txt"}),
    )
    rows: list[dict[str, Any]]  # the values of each order, once the form is valid

    def clean_file(self) -> Any:
        file = self.cleaned_data["file"]
        if file.size > MAX_IMPORT_MEGABYTES * 1024**2:
            raise forms.ValidationError(f"The file is larger than {MAX_IMPORT_MEGABYTES} MB. Split it.")
        try:
            lines = list(read_rows(file.read(), IMPORT_COLUMNS, amounts=["total"]))
        except Unreadable as error:
            raise forms.ValidationError(str(error)) from None
        if not 1 <= len(lines) <= MAX_IMPORT_ROWS:
            raise forms.ValidationError(f"The file has {len(lines):,} orders. It needs 1 to {MAX_IMPORT_ROWS:,}.")
        self.rows = _clean_rows(lines)
        return file


def _clean_rows(lines: list[tuple[int, dict[str, str]]]) -> list[dict[str, Any]]:
    rows, problems = [], []
    for line, values in lines:
        form = ImportedOrderForm(values)
        for column, errors in form.errors.items():
            problem = f"“{values[column]:.40}”: {errors[0]}" if values[column] else "is missing."
            problems.append(f"Line {line}, {column} {problem}")
        if len(problems) > MAX_REPORTED_PROBLEMS:
            raise forms.ValidationError([*problems[:MAX_REPORTED_PROBLEMS], "There are more problems further down."])
        rows.append(form.cleaned_data)
    if problems:
        raise forms.ValidationError(problems)
    return rows
