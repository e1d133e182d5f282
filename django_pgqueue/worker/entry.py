"""
The entry point of a child process: ``python -m django_pgqueue.worker.entry``. With ``--preload``, the process is
a fork server.

Supervisors of older releases run this command after an upgrade (see `ipc.protocol`), so the module must not move.
"""

import sys

from .child.main import main

if __name__ == "__main__":
    if "--preload" in sys.argv:
        from .child.preload import serve_forks

        serve_forks()  # returns in each forked child
    main()
