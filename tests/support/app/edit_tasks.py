"""Tasks whose calls operators change or repeat, and tasks that stop their schedules."""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import List  # noqa: UP035
from uuid import UUID

from django_pgqueue import once, task


@task(order_key="ledger", on_failure="wait")
def settle(at): ...


@task
def pay(
    customer: int = 1,
    amount: Decimal = Decimal(1),
    paid: bool = True,
    ratio: float = 1.0,
    lines: list[int] = (),
    postcodes: list[str] = (),
    prices: dict[str, Decimal] = frozendict(),
    ids: List = (),  # noqa: UP006
    reference: int | str = 1,
    limit: int = None,  # noqa: RUF013
    dry: bool | None = False,
    passcode: int = 1,
    order: UUID = UUID(int=1),  # noqa: B008
    day: date = date.min,
    at: datetime = datetime.min,
    opens: time = time.min,
    lasts: timedelta = timedelta.min,
): ...


@task
def report(at: datetime, filters): ...


@task
def report_again(at: datetime, filters): ...


@task
def apologize(at: datetime, filters): ...


@task(timeout=90, expires=600)
def report_quickly(at: datetime, filters): ...


@task(on_dead_letter=apologize)
def report_or_apologize(at: datetime, filters): ...


@task
def invoice(paid=None, options: dict | None = None, note: bool | str = "", labels: dict[str, str] = frozendict()): ...


@task(job_key="texts", max_attempts=2)
def report_texts(at: str, filters: dict[str, list[str]]): ...


@task(atomic=True)
def collect(unknown, at):
    """Charge two orders. The outcome for the first is unknown."""
    for order in ("first", "second"):
        try:
            once(f"charge:{order}", str, unknown=unknown)
        except Exception:
            continue
        settle.enqueue(order)
