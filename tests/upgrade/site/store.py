"""Enqueue jobs with whichever release is installed. The argument says which: "finished" or "waiting"."""

import sys
from datetime import timedelta

import django
from django.utils import timezone

import django_pgqueue

IS_FORMAT_1 = not hasattr(django_pgqueue, "once")  # It has no effects, schedules, orders or messages.


def finished():
    from parcels.tasks import label, load_the_van, lose, weigh

    weigh.enqueue(1)
    for how in ("timeout", "crash", "result", "unknown", "Fail", "Retry"):
        lose.enqueue(how)
    if not IS_FORMAT_1:
        label.enqueue(fails=True)
    load_the_van.using(priority=-1).enqueue()


def waiting():
    from parcels.tasks import weigh

    first = weigh.enqueue(4)
    weigh.using(run_after=timezone.now() + timedelta(days=1)).enqueue(5)
    if not IS_FORMAT_1:
        for parcels in (10, 20):
            weigh.using(order_key="route").enqueue(parcels)
        django_pgqueue.publish("parcel.lost", {"id": 1})
    if hasattr(django_pgqueue, "UnknownDependency"):  # from format 3
        weigh.using(depends_on=first).enqueue(40)


django.setup()
globals()[sys.argv[1]]()
