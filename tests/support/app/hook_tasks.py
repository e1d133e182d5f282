"""A task that uses each feature that runs statements on the task's own connection."""

from uuid import uuid4

from django_pgqueue import once, task

from .model_tasks import price
from .models import Mark


@task(atomic=True, takes_context=True, max_attempts=1)
def pay(context):
    context.progress(1, 2)
    price.enqueue("100%")
    price.enqueue("replaced")
    Mark.objects.create(note=once(uuid4().hex, lambda: "100% paid"))
    return "100%"
