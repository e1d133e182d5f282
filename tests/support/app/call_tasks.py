"""The tasks whose jobs the calls of `tests.support.calls` act on."""

from django_pgqueue import task


@task(job_key="booking:{booking}")
def remind(booking, note=""):
    return booking


@task
def report(note=""):
    return note
