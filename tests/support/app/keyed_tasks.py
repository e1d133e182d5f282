from django.db import transaction

from django_pgqueue import task


@task(job_key="n:{n}")
def unique(n):
    return n


@task(order_key=lambda n: f"n:{n}", backoff=lambda error, result: 1)
def ordered(n):
    return n


@task
def follow_up():
    with transaction.atomic():
        transaction.on_commit(lambda: ordered.enqueue(7))


@task(atomic=True)
def follow_up_atomically():
    transaction.on_commit(lambda: ordered.enqueue(7))
