"""Tasks that pay at an HTTP server of the test, and stop where it says."""

from urllib.request import urlopen

from django_pgqueue import once, task

TIMEOUT_SECONDS = 60


@task(max_attempts=3)
def pay(url, key, unknown):
    ask(url, "before", key)
    result = once(key, ask, url, "pay", key, unknown=unknown)
    ask(url, "after", key)
    return result


def ask(url, what, key):
    """Ask the server for *what*: ``pay`` is the effect, all else a place where the server can stop this process."""
    if what == "pay":
        ask(url, "begun", key)
    with urlopen(f"{url}/{what}/{key}", timeout=TIMEOUT_SECONDS) as answer:
        return int(answer.read())
