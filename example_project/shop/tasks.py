from datetime import timedelta
from email.headerregistry import Address

from django.conf import settings
from django.core.mail import EmailMessage
from django.db.models import Sum
from django.template.loader import render_to_string

from django_pgqueue import schedule, task

from .models import Order


@task(queue_name="email", max_attempts=3)
def send_receipt(order_id: int) -> None:
    """
    Email the receipt for an order.

    The task takes the order's ID and reads the address when it runs. To fix a failed receipt, correct the address in
    the admin and requeue the job.

    A job can run more than once. The fixed Message-ID lets mail clients hide the duplicate.
    """
    order = Order.objects.get(pk=order_id)
    EmailMessage(
        subject=f"Receipt for order {order.pk}",
        body=render_to_string("shop/receipt.txt", {"order": order}),
        to=[str(Address(order.name, addr_spec=order.email))],
        headers={"Message-ID": f"<order-{order.pk}@shop.example>", "X-Order": str(order.pk)},
    ).send()


@schedule(every=timedelta(seconds=settings.SALES_REPORT_SECONDS), tick_argument="until")
@task
def report_sales(*, until: str) -> str:
    """Summarize the sales before *until*, the scheduled time. The admin shows the return value."""
    orders = Order.objects.filter(created_at__lt=until)
    return f"{orders.count()} orders, {orders.aggregate(total=Sum('total', default=0))['total']} euros"
