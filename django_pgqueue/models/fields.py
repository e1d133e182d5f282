"""The field class of all JSON columns."""

import json
from typing import Any

from django.db import models

from django_pgqueue.core.serialization import dump_jsonb


class _Encoder(json.JSONEncoder):
    def encode(self, value: Any) -> str:
        return dump_jsonb(value)


class JSONField(models.JSONField):
    """Writes values as `dump_jsonb` does. The column is the same, so migrations see Django's own field."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs | {"encoder": _Encoder})

    def deconstruct(self) -> Any:
        name, _, args, kwargs = super().deconstruct()
        del kwargs["encoder"]
        return name, "django.db.models.JSONField", args, kwargs
