"""Step a worker's maintenance in the test's thread."""

from contextlib import contextmanager
from math import inf
from unittest import mock

from django_pgqueue.core import clock
from django_pgqueue.worker.maintenance.loop import MaintenanceThread
from tests.support.helpers import worker_config


class SteppedMaintenance(MaintenanceThread):
    """It has no children. Instead of sleeping it advances the `clock` fixture. *steps* names the routines run."""

    def __init__(self, **changes):
        super().__init__(worker_config(**changes), "stepped:1", children=list)
        self.session.reconnected_at = clock.now()
        self.steps = []

    def routine(self, name):
        return next(each for each in self._routines if each.name == name)

    def run_until(self, condition):
        for _ in range(5_000):
            if condition():
                return
            self._step()
        raise AssertionError("the condition was never met")

    def run_for(self, seconds):
        until = clock.now() + seconds
        self.run_until(lambda: clock.now() >= until)

    def run_burst(self):
        self.run_until(lambda: self.passed_at < inf)
        self.reporter.deregister()

    def _do(self, routine):
        self.steps.append(routine.name)
        super()._do(routine)

    def _sleep(self, seconds):
        clock.now.now += seconds + 1e-6


@contextmanager
def stepped_maintenance(**changes):
    """Yield a `SteppedMaintenance` for a server that has been running for long enough to recover leases."""
    maintenance = SteppedMaintenance(**changes)
    try:
        with mock.patch.object(maintenance.session, "reconnect_seconds", 0.1):
            yield maintenance
    finally:
        maintenance.session.close()
