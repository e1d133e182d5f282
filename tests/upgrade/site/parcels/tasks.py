import os
from pathlib import Path

from django_pgqueue import task


@task
def deliver(door):
    """Say that this process is at the *door*, a named pipe, and wait there until somebody opens."""
    Path(f"{door}-{os.getpid()}").touch()
    Path(door).read_text()
