"""
A fake payment provider with two test cards: one is accepted, the other declined.

The shop charges the card inside its transaction to demonstrate a rollback. A real charge can't be rolled back, so a
real project should make it in a separate task.
"""

from decimal import Decimal

GOOD_CARD = "good"
DECLINED_CARD = "declined"
CARDS = [
    (GOOD_CARD, "Test card that is accepted"),
    (DECLINED_CARD, "Test card that is declined"),
]


class CardDeclined(Exception):
    """The provider declined the charge."""


def charge(card: str, total: Decimal) -> None:
    """Charge *total* euros to *card*, or raise ``CardDeclined``."""
    if card == DECLINED_CARD:
        raise CardDeclined(f"The card was declined for {total} euros.")
