import pghistory
from django.db import models


@pghistory.track()
class Order(models.Model):
    note = models.TextField()

    def __str__(self):
        return self.note
