"""Tasks for the tests of effects. `pay` calls the test's HTTP server, which can pause it at chosen points."""

from urllib.request import urlopen

from django_pgqueue import once, task

from .tasks import ACTS

TIMEOUT_SECONDS = 60


@task(max_attempts=3)
def pay(url, name, unknown):  # the admin would mask an argument called "key"
    ask(url, "before", name)
    result = once(name, ask, url, "pay", name, unknown=unknown)
    ask(url, "after", name)
    return result


def ask(url, what, key):
    """Request *what* from the server. ``pay`` is the effect; other values are points where the server can pause us."""
    if what == "pay":
        ask(url, "begun", key)
    with urlopen(f"{url}/{what}/{key}", timeout=TIMEOUT_SECONDS) as answer:
        return int(answer.read())


@task
def act_for(name, period):
    return ACTS[name](period)


@task(order_key="ledger", on_failure="wait")
def act_in_strict_order(name):
    return ACTS[name]()
