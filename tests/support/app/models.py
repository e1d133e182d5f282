from django.db import models


class Mark(models.Model):
    """A row that a task writes to show that it ran."""

    note = models.CharField(max_length=200)
    made_by = models.CharField(max_length=200, blank=True)

    def __str__(self) -> str:
        return self.note
