"""Tasks with named parameters and secrets, for the tests of masking, search and the admin."""

from django.views.decorators.debug import sensitive_variables

from django_pgqueue import task


@task
def send_receipt(order_id, email="", *, options=None):
    pass


@task
def log_in(user, password, *others, **headers):
    pass


@task(takes_context=True)
@sensitive_variables("card")
def charge_card(context, order_id, card):
    pass


@task
@sensitive_variables("card")
async def refund_card(order_id, card):
    pass


@task
@sensitive_variables()
def store_diagnosis(patient, *findings, **notes):
    pass


@task
def book(day, amount, reference=None):
    pass


@task
def import_orders(upload_id, part=None):
    pass


@task
def notify_merchant(upload_id):
    pass


@task
def greet(token, context, user_id=None):
    return context
