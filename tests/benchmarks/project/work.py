"""The body of the ORM tasks, shared by all systems and the plain loop: read a row and save it."""

from ..record import record
from .models import Counter

ROWS = 1_000


def read_and_save(number: int) -> None:
    record(number)
    counter = Counter.objects.get(pk=number % ROWS + 1)
    counter.count += 1
    counter.save(update_fields=["count"])


async def read_and_save_async(number: int) -> None:
    record(number)
    counter = await Counter.objects.aget(pk=number % ROWS + 1)
    counter.count += 1
    await counter.asave(update_fields=["count"])
