from django.db import models


class Order(models.Model):
    note = models.TextField()

    def __str__(self):
        return self.note
