from django.contrib.auth.models import AbstractUser
from django.db import models

from django_pgqueue import models as queue
from django_pgqueue.models.querysets import JobQuerySet


class LabelledKey(models.BigAutoField):
    """An integer in the database, and text such as "user-7" in Python."""

    def from_db_value(self, value, expression, connection):
        return self.to_python(value)

    def to_python(self, value):
        return value and f"user-{self.get_prep_value(value)}"

    def get_prep_value(self, value):
        return value and int(str(value).rpartition("-")[2])


class User(AbstractUser):
    id = LabelledKey(primary_key=True)


class Job(models.Model):
    """Its relations have names that would suit annotations."""

    queued = models.ForeignKey(queue.Job, models.PROTECT, null=True)
    held = models.ManyToManyField(queue.Job, related_name="holders")
    counted = models.ManyToManyField(queue.Job, related_name="count")
    read = models.ManyToManyField(queue.Job, related_name="read_at")

    def __str__(self):
        return str(self.pk)


class OfficeJobs(models.Manager):
    def get_queryset(self):
        return super().get_queryset().filter(task_path__startswith="office.")


class OfficeJob(queue.Job):
    objects = OfficeJobs()
    everything = JobQuerySet.as_manager()

    class Meta:
        proxy = True
        ordering = ("job__pk",)

    @property
    def progress_text(self):
        return str(self.progress)
