"""Secrets, and calls of `greet` that repeat them in something other than a string."""

from datetime import date
from decimal import Decimal
from uuid import UUID

INVITATION = UUID("0b7e5d12-93c4-4f6a-8e21-5a9d7c3f1b64")
# By kind: the secret, and a *context* with its copy.
COPIES = {
    "key": ("dv7Qx29LkP4m", {"badges": {"dv7Qx29LkP4m": 3}}),
    "part of a key": ("dv7Qx29LkP4m", {"device:dv7Qx29LkP4m": 3}),
    "key of letters": ("dvKQxRtLkPwm", {"dvKQxRtLkPwm": 3}),
    "number": (73910482, {"codes": [73910482]}),
    "number for text": ("73910482", {"code": 73910482}),
    "decimal": (Decimal("7391.0482"), {"code": Decimal("7391.0482")}),
    "date": (date(1971, 3, 9), {"born": date(1971, 3, 9)}),
    "uuid": (INVITATION, {"invitation": INVITATION}),
}
