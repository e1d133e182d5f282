"""A task whose arguments and errors quote secrets, and its handler."""

from django_pgqueue import task

from .models import Mark

BROKEN = "broken"  # With a mark of this name, both tasks fail.


def _open(url):
    if Mark.objects.filter(note=BROKEN).exists():
        raise OSError(f"Could not open {url}")


@task(max_attempts=1)
def report(token, url, session=None):
    _open(url)


@task(takes_context=True, max_attempts=1, on_dead_letter=report)
def sync(context, token, url, session=None):
    """Only the saved metadata tells that *session* is a secret."""
    if session:
        context.metadata.update(auth=session, refresh_token="never-quoted", email="ann@example.com")
        context.save_metadata()
    _open(url)
