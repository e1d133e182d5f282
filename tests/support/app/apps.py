import os
from functools import partial

from django.apps import AppConfig


class SupportConfig(AppConfig):
    name = "tests.support.app"

    def ready(self):
        """Shorten times that no public option sets, as for `OFTEN` and `RECOVERING` of the tests' workers."""
        if seconds := os.environ.get("HEARTBEAT_SECONDS"):
            from django_pgqueue.management.commands import runworker

            runworker.WorkerConfig = partial(runworker.WorkerConfig, heartbeat=float(seconds))
        if seconds := os.environ.get("BLOCKED_SECONDS"):
            from django_pgqueue.worker.slots import blocked_loop, monitor

            blocked_loop.LASTING_SECONDS = monitor.MAX_BLOCKED_SECONDS = float(seconds)
        if "RECOVER_AT_ONCE" in os.environ:
            from django_pgqueue.db.client.connection import Session

            Session.max_reconnect_seconds = lambda session, longest_pause: 0.0
