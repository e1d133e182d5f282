"""The model that the tasks of the ``orm`` benchmark read and save."""

import os

from django.conf import settings
from django.db import models


class Counter(models.Model):
    count = models.IntegerField(default=0)

    def __str__(self) -> str:
        return f"{self.pk}: {self.count}"


if package := os.environ.get("BENCH_PACKAGE"):
    import django_pgqueue

    assert django_pgqueue.__file__.startswith(package), "This is not the chosen revision."

if "BENCH_CHILD_PYTHON" in os.environ:
    from . import counting  # noqa: F401

if settings.OPTIONS.get("libraries"):
    import boto3  # noqa: F401
