"""
Views for placing an order and checking the status of its receipt.

Start with `place_order`. It saves the order and enqueues its receipt in one transaction, so both are committed or
neither is.
"""

from django.conf import settings
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.http import require_GET, require_http_methods

from django_pgqueue.compat import TaskResultDoesNotExist

from .forms import OrderForm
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
        try:
            order = place_order(form.save(commit=False), form.cleaned_data["card"])
        except CardDeclined:
            form.add_error("card", "The card was declined. The order and its receipt job were rolled back.")
            status = PAYMENT_REQUIRED
        else:
            return redirect("order", order.pk)
    context = {"form": form, "orders": Order.objects.all()[:20], "rejected_domain": settings.REJECTED_DOMAIN}
    return render(request, "shop/shop.html", context, status=status)


def place_order(order: Order, card: str) -> Order:
    """Save *order*, enqueue its receipt and charge *card*. ``CardDeclined`` rolls back the order and the job."""
    with transaction.atomic():
        order.save()
        order.receipt_id = send_receipt.enqueue(order.pk).id
        order.save(update_fields=["receipt_id"])
        charge(card, order.total)
    return order


@require_GET
def order_detail(request: HttpRequest, order_id: int) -> HttpResponse:
    """Show an order and the status of its receipt job."""
    order = get_object_or_404(Order, pk=order_id)
    try:
        receipt = send_receipt.get_result(order.receipt_id)
    except TaskResultDoesNotExist:  # A worker has pruned the finished job.
        receipt = None
    return render(request, "shop/order.html", {"order": order, "receipt": receipt})
