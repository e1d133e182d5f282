"""Counters appear in the minute in which they were counted, whenever they are written."""

from contextlib import closing

import pytest
from django.db import connection

from django_pgqueue.core.counters import MAX_MINUTES, TaskCounters
from django_pgqueue.db.monitoring import statistics
from django_pgqueue.models import Figures, Job
from django_pgqueue.models.stats import BriefReader, read, read_tasks
from django_pgqueue.worker.maintenance.session import MaintenanceSession
from django_pgqueue.worker.maintenance.stats_writer import StatsWriter
from tests.support.helpers import claim_one, expire_lease, worker_config
from tests.support.jobs import enqueue
from tests.support.workers.maintenance import stepped_maintenance

pytestmark = [pytest.mark.system, pytest.mark.django_db(transaction=True)]


class Simulation:
    """Advances the workers' clock and that of the statistics' statements, from the start of an hour."""

    def __init__(self, clock, session):
        self.clock, self.session = clock, session
        self.second = 0
        self.start, self._monotonic_start = statistics.clock(connection) // 3_600 * 3_600 - 3_600, clock.now
        self.next_write = {}
        self.writes = 0
        self._fetch, self._brief = statistics.fetch, BriefReader()

    def fetch(self, connection, sql, parameters):
        self.writes += sql == statistics.APPEND_SQL
        now = f"to_timestamp({self.start + self.second + 0.5})"
        return self._fetch(connection, sql.replace("clock_timestamp()", now), parameters)

    def start_worker(self):
        self.next_write[writer := StatsWriter(self.session)] = 0
        return writer

    def stop_worker(self, writer):
        writer.append()
        del self.next_write[writer]

    def run(self, seconds, *, is_idle=False):
        """Each worker finishes a job every second."""
        for _ in range(seconds):
            for writer, write_at in self.next_write.items():
                if not is_idle:
                    counters = TaskCounters()
                    counters.of("default", "shop.tasks.send_receipt").done = 1
                    writer.add(counters)
                if write_at <= self.second:
                    self.next_write[writer] = self.second + writer.append_due()
            self.second += 1
            self.clock.now = self._monotonic_start + self.second

    def bars(self):
        """Return the last hour's finished jobs by minute, on which all readers must agree."""
        full, brief = read(connection, 1), read(connection, 1, reader=self._brief)
        [task] = read_tasks(connection, 1, parts=60)
        bars = [time.done for time in full.times]
        assert bars == [time.done for time in brief.times] == [part.done for part in task.trend]
        assert sum(bars) == full.tasks[0].done == brief.tasks[0].done
        return bars

    def total(self):
        return sum(counts.done for counts in statistics.read(connection).counts.values())


@pytest.fixture
def simulation(clock, monkeypatch):
    with closing(MaintenanceSession(worker_config())) as session:
        simulation = Simulation(clock, session)
        monkeypatch.setattr(statistics, "fetch", simulation.fetch)
        yield simulation


@pytest.mark.parametrize("workers", [1, 3])
def test_a_steady_load_gives_level_bars(simulation, workers):
    writers = [simulation.start_worker() for _ in range(workers)]

    simulation.run(3_599)

    assert simulation.bars()[:-2] == [60 * workers] * 58
    assert simulation.writes <= 63 * workers
    for writer in writers:
        simulation.stop_worker(writer)
    assert sum(simulation.bars()) == simulation.total() == 3_599 * workers
    assert Figures.objects.filter(step=60).count() < 60


def test_a_pause_of_one_minute_is_a_gap_and_a_restart_is_not(simulation):
    first = simulation.start_worker()
    simulation.run(110)
    simulation.stop_worker(first)
    simulation.start_worker()

    simulation.run(130)
    simulation.run(60, is_idle=True)
    simulation.run(190)

    assert simulation.bars()[-9:-2] == [60, 60, 60, 60, 0, 60, 60]


def test_a_late_write_is_bounded_and_loses_nothing(simulation):
    writer = simulation.start_worker()
    simulation.next_write[writer] = float("inf")
    simulation.run((MAX_MINUTES + 2) * 60)

    simulation.stop_worker(writer)

    assert [bar for bar in simulation.bars() if bar] == [180] + [60] * (MAX_MINUTES - 1)


def test_a_period_has_only_its_own_part_of_a_row(simulation):
    simulation.run(40)
    writer = simulation.start_worker()
    simulation.run(30)
    simulation.stop_worker(writer)
    assert simulation.bars()[-2:] == [20, 10]

    simulation.run(59 * 60)

    assert simulation.bars() == [10] + [0] * 59


def test_a_quarter_hour_is_rolled_up_into_one_row(simulation):
    writer = simulation.start_worker()
    simulation.run(900)
    simulation.run(120 * 60, is_idle=True)

    simulation.run(1_200)
    simulation.stop_worker(writer)

    assert [[entry["done"] for entry in row.tasks] for row in Figures.objects.filter(step=900)] == [[900]]
    assert simulation.total() == read(connection, 24).tasks[0].done == 2_100


def test_attempts_whose_process_died_are_counted(clock):
    for max_attempts in (1, 2, 2):
        enqueue(max_attempts=max_attempts)
        expire_lease(claim_one().id)

    with stepped_maintenance() as maintenance:
        maintenance.run_until(lambda: not Job.objects.filter(status="running").exists())
        maintenance.stats_writer.append()

    [counts] = statistics.read(connection).counts.values()
    assert (counts.done, counts.retried, counts.failed) == (0, 2, 1)
