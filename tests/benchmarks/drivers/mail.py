"""The driver of the benchmark `mail`, for all its systems."""

import json
import sys
import time

import django
from django.core.mail import send_mass_mail
from django.core.management import call_command


def install() -> None:
    call_command("migrate", verbosity=0)


def queue(count: str, recipients: str) -> float:
    """Queue *count* messages, each to that many *recipients*, and return the seconds that this took."""
    lists = [[f"reader{n}-{each}@example.com" for each in range(int(recipients))] for n in range(int(count))]
    messages = [("Our news", "We have new teapots.\n" * 50, None, addresses) for addresses in lists]
    began = time.monotonic()
    send_mass_mail(messages)
    return time.monotonic() - began


if __name__ == "__main__":
    django.setup()
    print(json.dumps({"install": install, "queue": queue}[sys.argv[1]](*sys.argv[2:])))
