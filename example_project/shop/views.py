"""
Views for placing an order and checking the status of its receipt.

Start with `place_order`. It saves the order and enqueues its receipt in one transaction, so both are committed or
neither is.
"""

from typing import Any
from uuid import UUID

from django.conf import settings
from django.contrib import messages
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.http import require_GET, require_http_methods

from .forms import OrderForm
from .jobs import argument_of, find_job
from .models import Order
from .payments import CardDeclined, charge
from .tasks import send_receipt

PAYMENT_REQUIRED = 402


@require_http_methods(["GET", "HEAD", "POST"])
def shop(request: HttpRequest) -> HttpResponse:
    """
    Show the order form and the newest orders, and place an order on POST.

    A successful order redirects to its detail page. A declined card returns status 402.
    """
    form = OrderForm(request.POST or None, initial={"item": "Teapot", "total": "24.90"})
    status = 200
    if form.is_valid():
        values = {name: form.cleaned_data[name] for name in form.Meta.fields}
        try:
            order, created = place_order(form.submission_key(values), values, form.cleaned_data["card"])
        except CardDeclined:
            form.add_error("card", "The card was declined. The order and its receipt job were rolled back.")
            status = PAYMENT_REQUIRED
        else:
            if not created:
                messages.info(request, "You sent this order more than once. It was placed only once.")
            return redirect("order", order.pk)
    context = {"form": form, "orders": Order.objects.all()[:20], "rejected_domain": settings.REJECTED_DOMAIN}
    return render(request, "shop/shop.html", context, status=status)


@transaction.atomic
def place_order(submission_key: UUID, values: dict[str, Any], card: str) -> tuple[Order, bool]:
    """
    Save an order, enqueue its receipt and charge *card*. ``CardDeclined`` rolls back the order and the job.

    Return the order and whether it is new. A concurrent call with the same key waits for this one, and gets its order.
    """
    order, created = Order.objects.get_or_create(submission_key=submission_key, defaults=values)
    if created:
        order.receipt_id = send_receipt.enqueue(order.pk).id
        order.save(update_fields=["receipt_id"])
        charge(card, order.total)
    return order, created


@require_GET
def order_detail(request: HttpRequest, order_id: int) -> HttpResponse:
    """Show an order and the status of its receipt job. This shop has no customer accounts, so anyone may see it."""
    order = get_object_or_404(Order, pk=order_id)
    receipt, status = find_job(send_receipt, order.receipt_id)
    if status == "done":
        order.refresh_from_db()  # The job may have finished since the order was read.
    context: dict[str, Any] = {"order": order, "receipt": receipt, "status": status}
    if receipt is not None:
        last_error = receipt.errors[-1].exception_class_path if receipt.errors else None
        context["is_address_refused"] = last_error == "smtplib.SMTPRecipientsRefused"
        context["is_for_another_order"] = str(argument_of(receipt)) != str(order.pk)
    return render(request, "shop/order.html", context)
