from django.contrib import admin
from django.http import HttpRequest
from django.urls import reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString

from .jobs import find_job
from .models import Order
from .tasks import send_receipt


@admin.register(Order)
class OrderAdmin(admin.ModelAdmin):
    list_display = ("id", "name", "email", "item", "total", "created_at", "receipt_sent_at", "receipt_error")
    list_filter = (("receipt_error", admin.EmptyFieldListFilter),)
    list_display_links = ("id", "name")
    search_fields = ("=id", "name", "email")
    search_help_text = "Search by order number, name or e-mail address."
    readonly_fields = ("receipt_job", "receipt_sent_at", "receipt_error", "created_at")

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False  # Only the order form enqueues a receipt.

    def view_on_site(self, order: Order) -> str:
        return reverse("order", args=[order.pk])

    def receipt_job(self, order: Order) -> SafeString | str:
        receipt = find_job(send_receipt, order.receipt_id).result
        if receipt is None:
            return "-"
        url = reverse("admin:django_pgqueue_job_change", args=[receipt.job_id])
        return format_html('<a href="{}">Job {}</a>', url, receipt.job_id)
