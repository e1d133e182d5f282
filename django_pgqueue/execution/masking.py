"""Mask a text before it is stored, if the job's row won't tell its secrets when it is shown."""

from types import SimpleNamespace

from django_pgqueue.core.outcomes import ClaimedJob


def without_secrets(text: str, job: ClaimedJob) -> str:
    """Return *text* without the secrets that *job* had when it was claimed."""
    from django_pgqueue.models.calls import call_of  # A child imports this module before the models can be loaded.

    columns = {f"pgqueue_{name}": getattr(job, name) for name in ("args", "kwargs", "arg_types", "metadata")}
    return call_of(SimpleNamespace(task_path=job.task_path, **columns)).scrub(text)
