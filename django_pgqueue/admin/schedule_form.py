"""The form for schedules that are created in the admin. It accepts and validates the same input as ``@schedule``."""

from functools import cache
from typing import Any

from django import forms
from django.contrib.admin.widgets import AdminTextInputWidget
from django.forms.fields import InvalidJSONInput
from django.utils import timezone
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_pgqueue import registry
from django_pgqueue.backend import our_backends
from django_pgqueue.compat import Task
from django_pgqueue.core import cron
from django_pgqueue.core.annotations import with_annotated_types
from django_pgqueue.core.parsing import parse_json, parse_time_zone
from django_pgqueue.core.task_options import options_of
from django_pgqueue.models import Schedule
from django_pgqueue.registry import import_task_modules, known_task_paths
from django_pgqueue.schedules import Timing, job_columns, parse_interval

KEPT_OPTIONS = ("metadata", "timeout", "expires")


class TaskInput(forms.TextInput):
    """A text input that suggests the project's task paths."""

    def render(self, name: str, value: Any, attrs: Any = None, renderer: Any = None) -> SafeString:
        _import_tasks_once()
        options = format_html_join("", '<option value="{}"></option>', ((path,) for path in known_task_paths()))
        text_input = super().render(name, value, {**(attrs or {}), "list": "pgqueue-tasks"}, renderer)
        return format_html('{}<datalist id="pgqueue-tasks">{}</datalist>', text_input, options)


@cache
def _import_tasks_once() -> None:
    import_task_modules()


class JSONTextField(forms.JSONField):
    """A JSON field whose errors name the cause and the position."""

    def to_python(self, value: Any) -> Any:
        if not isinstance(value, str) or not value.strip():
            return None
        try:
            return parse_json(value)
        except ValueError as error:
            raise forms.ValidationError(str(error), code="invalid") from None

    def bound_data(self, data: Any, initial: Any) -> Any:
        return InvalidJSONInput(data or "")  # shown again as it was typed


class IntervalField(forms.IntegerField):
    """Seconds, which may be typed as a duration such as ``1h30m``."""

    widget = AdminTextInputWidget

    def to_python(self, value: Any) -> int | None:
        if value is None or not str(value).strip():
            return None
        try:
            return parse_interval(value, "The interval")
        except ValueError as error:
            raise forms.ValidationError(str(error), code="invalid") from None


class ScheduleForm(forms.ModelForm):
    """A valid form has *derived*: the columns that it computes, which are saved whether or not a field changed."""

    every_seconds = IntervalField(
        label=_("Interval"),
        required=False,
        help_text=_("An alternative to a cron expression: seconds, or a duration such as “5m” or “1h30m”."),
    )

    class Meta:
        model = Schedule
        fields = (
            *("name", "task_path", "args", "kwargs", "tick_argument"),
            *("expression", "time_zone", "every_seconds", "missed", "overlap"),
        )
        field_classes = {"args": JSONTextField, "kwargs": JSONTextField}
        widgets = {
            "name": AdminTextInputWidget,
            "task_path": TaskInput(attrs={"class": "vTextField"}),
            "args": forms.Textarea(attrs={"rows": 2}),
            "kwargs": forms.Textarea(attrs={"rows": 2}),
        }

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.derived: dict[str, Any] = {}
        if "name" not in self.fields:  # view-only page
            return
        self.fields["name"].required = False
        self.fields["name"].help_text = _("Defaults to the task path.")
        self.fields["time_zone"].initial = timezone.get_default_timezone_name()

    def clean_time_zone(self) -> str:
        try:
            return parse_time_zone(self.cleaned_data["time_zone"])
        except ValueError as error:
            raise forms.ValidationError(str(error), code="invalid") from None

    def clean(self) -> dict[str, Any]:
        values = super().clean() or self.cleaned_data
        if self.errors:
            return values
        values["name"] = values["name"] or values["task_path"]
        values["args"] = values["args"] or []
        values["kwargs"] = values["kwargs"] or {}
        self._check_expression(values)
        self._check_call(values)
        return values

    def _check_expression(self, values: dict[str, Any]) -> None:
        if not values["expression"] or values["every_seconds"] is not None:
            return  # the model's constraint requires exactly one of them
        try:
            expression, prefix = cron.normalize(values["expression"])
            # The field always has a value, so it cannot be told from a default that the prefix overrides.
            timing = Timing(expression, None, parse_time_zone(prefix, "CRON_TZ") if prefix else values["time_zone"])
            timing.check()
        except ValueError as error:
            self.add_error("expression", str(error))
        else:
            values.update(timing._asdict())
            self.derived |= timing._asdict()

    def _check_call(self, values: dict[str, Any]) -> None:
        """Validate the arguments, and store the task's options, which the scheduler cannot look up by itself."""
        try:
            task = registry.find(values["task_path"])
        except registry.UnknownTask as error:
            self.add_error("task_path", str(error))
            return
        backend = next((each for each in our_backends() if each.alias == task.backend), None)
        if backend is None:
            self.add_error("task_path", _("This task does not use PgQueueBackend."))
            return
        try:
            self.derived |= {"backend": backend.alias, **self._job_columns(task, values)}
        except (TypeError, ValueError) as error:
            self.add_error("args", str(error))
        duplicates = Schedule.objects.filter(backend=backend.alias, name=values["name"]).exclude(pk=self.instance.pk)
        if duplicates.exists():
            self.add_error("name", _("A schedule with this name already exists."))

    def _job_columns(self, task: Task, values: dict[str, Any]) -> dict[str, Any]:
        args, kwargs = values["args"], values["kwargs"]
        if not isinstance(args, list) or not isinstance(kwargs, dict):
            raise TypeError(gettext("Positional arguments must be a JSON array, and keyword arguments a JSON object."))
        if options_of(task).keeps_types:
            args, kwargs = with_annotated_types(task.func, task.takes_context, args, kwargs)
        # A schedule from Schedule.for_task() may have options for which the form has no field.
        if values["task_path"] == self.instance.task_path:
            stored = self.instance.job_options
            task = task.using(**{name: stored[name] for name in KEPT_OPTIONS if name in stored})
        return {**job_columns(task, args, kwargs, values["tick_argument"]), "task_path": values["task_path"]}
