import os
from contextlib import suppress


def signal_group(group, number):
    """Signal a process group, unless it has ended. For a group of zombies, macOS raises ``PermissionError``."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)
