"""
The entry point of a child process: ``python -m django_pgqueue.worker.entry``.

Supervisors of older releases run this command after an upgrade (see `ipc.protocol`), so the module must not move.
"""

from .child.main import main

if __name__ == "__main__":
    main()
