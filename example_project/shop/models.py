from decimal import Decimal

from django.core.validators import MinValueValidator
from django.db import models


class Order(models.Model):
    name = models.CharField(max_length=100)
    email = models.EmailField("e-mail")
    item = models.CharField(max_length=100)
    total = models.DecimalField(
        "total in euros", max_digits=8, decimal_places=2, validators=[MinValueValidator(Decimal("0.01"))]
    )
    created_at = models.DateTimeField(auto_now_add=True)
    receipt_id = models.CharField(
        max_length=64, blank=True, editable=False, help_text="The id of the job that mails the receipt."
    )
    receipt_sent_at = models.DateTimeField(null=True, editable=False)
    receipt_error = models.CharField(
        max_length=255, blank=True, editable=False, help_text="Set when the last attempt fails, until one succeeds."
    )
    submission_key = models.UUIDField(null=True, unique=True, editable=False)

    class Meta:
        ordering = ("-id",)

    def __str__(self) -> str:
        return f"Order {self.pk}"


class Import(models.Model):
    """An uploaded file of orders. One job imports each part of it, and a last one summarizes them."""

    file_name = models.CharField(max_length=255)
    row_count = models.PositiveIntegerField()
    imported_count = models.PositiveIntegerField(null=True, blank=True, help_text="Set together with the summary.")
    part_ids = models.JSONField(default=list, help_text="The ids of the jobs that import the parts.")
    summary_id = models.CharField(max_length=64, blank=True, help_text="The id of the job that summarizes the parts.")
    summary = models.CharField(max_length=100, blank=True, help_text="Empty until all parts have ended.")
    is_complete = models.BooleanField(default=False, help_text="Whether the summary found all parts imported.")
    submission_key = models.UUIDField(null=True, unique=True, editable=False)

    def __str__(self) -> str:
        return f"Import {self.pk}"


class ImportedPart(models.Model):
    """The record that a part has been imported. It outlasts the part's job, and any of its orders."""

    source = models.ForeignKey(Import, models.CASCADE, related_name="imported_parts")
    number = models.PositiveIntegerField()
    order_count = models.PositiveIntegerField()
    total = models.DecimalField(max_digits=12, decimal_places=2)

    class Meta:
        constraints = (models.UniqueConstraint(fields=["source", "number"], name="shop_part_is_imported_once"),)

    def __str__(self) -> str:
        return f"Part {self.number} of import {self.source_id}"
