"""Two workers under a mixed load, while a streaming standby takes over from the primary."""

from collections import Counter
from itertools import count
from urllib.parse import quote

import pytest

from django_pgqueue.models import Declaration, Job, JobAttempt
from tests.support.app import failover_tasks as tasks
from tests.support.app.models import Mark
from tests.support.helpers import backend, database_alias, wait_until
from tests.support.servers.postgres import ask, configure, follow, servers

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]


class Cluster:
    """The servers *old* and *new*, and a site that enqueues on the current primary."""

    def __init__(self, old, new, site, folder, start_worker):
        self.old, self.new = old, new
        self.jobs = Job.objects.using(site.alias)
        self.notes = []
        self._site, self._folder, self._start_worker = site, folder, start_worker
        self._numbers = count()
        site.settings_dict.update(NAME="postgres", USER="postgres", HOST=str(old.sockets), PORT="")

    def start_workers(self, query="&target_session_attrs=read-write"):
        url = f"postgres://postgres@/postgres?host={quote(f'{self.old.sockets},{self.new.sockets}')}{query}"
        environment = {"DATABASE_URL": url, "TEST_DATABASE": "postgres", "LEASE_SECONDS": "6", "BACKOFF": "1"}
        self.workers = [self._start_worker("--concurrency", "12", **environment) for _ in range(2)]
        self.wait_for_declarations()

    def wait_for_declarations(self):
        wait_until(lambda: Declaration.objects.using(self._site.alias).count() == 2, "both workers")

    def enqueue(self, task, *args):
        self.notes.append(f"{task.name}-{next(self._numbers)}")
        return task.enqueue(self.notes[-1], *args).job_id

    def load(self):
        for task in (tasks.plain, tasks.atomic, tasks.ordered, tasks.effect, tasks.awaiting) * 8:
            self.enqueue(task)

    def start_gated(self, gate, *gated):
        """Enqueue jobs that block until `open`, wait until they are running, and return their ids."""
        ids = [self.enqueue(task, str(self._folder / gate)) for task in gated]
        wait_until(lambda: len(list(self._folder.glob(f"{gate}.*"))) == len(gated), "the tasks to start")
        return ids

    def open(self, gate):
        (self._folder / gate).touch()

    def catch_up(self):
        [(position,)] = ask(self.old, "SELECT pg_current_wal_lsn()::text")
        wait_until(lambda: ask(self.new, f"SELECT pg_last_wal_replay_lsn() >= '{position}'")[0][0], "the standby")

    def lag(self):
        """From now on the standby receives nothing."""
        self.catch_up()
        configure(self.new, "primary_conninfo", "")
        wait_until(lambda: not ask(self.new, "SELECT 1 FROM pg_stat_wal_receiver"), "replication to stop")

    def promote(self):
        assert ask(self.new, "SELECT pg_promote()") == [(True,)]
        self._site.close()
        self._site.settings_dict["HOST"] = str(self.new.sockets)

    def wait_for_listeners(self):
        listeners = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'pgqueue listener%'"
        wait_until(lambda: ask(self.new, listeners) == [(2,)], "the listeners to follow")

    def check(self, lost=()):
        """Every job that was not *lost* is done by its own task, and no attempt was spent on a read-only server."""
        wait_until(lambda: not self.jobs.exclude(status__in=["done", "failed"]).exists(), "all jobs to finish")
        notes = [note for note in self.notes if note not in lost]
        rows = self.jobs.order_by("pk").values_list("args", "return_value", "status")
        assert [(args[0], result, status) for args, result, status in rows] == [(note, note, "done") for note in notes]
        marks = Counter(Mark.objects.using(self._site.alias).order_by("pk").values_list("note", flat=True))
        assert {marks[note] for note in notes if note.startswith("atomic")} == {1}
        assert [note for note in marks if "ordered" in note] == [note for note in notes if "ordered" in note]
        assert not JobAttempt.objects.using(self._site.alias).filter(counted=True, traceback__contains="read-only")
        self.wait_for_listeners()
        assert [worker.stop() for worker in self.workers] == [0, 0]


@pytest.fixture
def cluster(settings, tmp_path, start_worker):
    with servers(2, running=1) as (old, new), database_alias("cluster") as site:
        follow(new, old)
        settings.TASKS = {"default": backend(DATABASE="cluster", MAX_ATTEMPTS=50)}
        yield Cluster(old, new, site, tmp_path, start_worker)


def test_a_synchronous_failover_loses_nothing(cluster):
    configure(cluster.old, "synchronous_standby_names", "*")
    cluster.start_workers()
    cluster.start_gated("before", tasks.plain, tasks.atomic, tasks.offline)
    cluster.load()

    cluster.old.stop("immediate")
    cluster.promote()
    cluster.open("before")
    cluster.load()

    cluster.check()


def test_after_an_asynchronous_failover_no_job_is_finalized_by_the_task_of_a_lost_one(cluster):
    cluster.start_workers()
    cluster.load()
    cluster.lag()
    replicated = len(cluster.notes)
    cluster.load()
    lost_ids = cluster.start_gated("before", *[tasks.offline] * 5)
    lost = cluster.notes[replicated:]

    cluster.old.stop("immediate")
    cluster.promote()
    # Sequences are logged ahead of their current value, so force the ids to repeat.
    ask(cluster.new, f"SELECT setval('django_pgqueue_job_id_seq', {lost_ids[0]}, false)")
    assert cluster.start_gated("after", *[tasks.atomic] * 5) == lost_ids
    cluster.open("before")
    wait_until(lambda: sum(worker.log.count("is lost") for worker in cluster.workers) >= 5, "the old claims to end")
    cluster.open("after")
    cluster.load()

    cluster.check(lost)


@pytest.mark.parametrize("query", ["&target_session_attrs=read-write", ""], ids=["read-write", "any"])
@pytest.mark.parametrize("old_primary", ["standby", "read-only"])
def test_everything_follows_a_planned_switchover(cluster, old_primary, query):
    cluster.start_workers(query)
    cluster.start_gated("before", tasks.plain, tasks.plain, tasks.atomic, tasks.offline)
    cluster.load()

    if old_primary == "standby":
        cluster.old.stop()
        cluster.promote()
        follow(cluster.old, cluster.new)
    else:
        configure(cluster.old, "default_transaction_read_only", "on")
        cluster.catch_up()
        cluster.promote()
    cluster.open("before")
    cluster.load()

    cluster.check()


def test_idle_workers_leave_a_read_only_server_and_declare_their_schedules_again(cluster):
    cluster.lag()
    cluster.start_workers()

    configure(cluster.old, "default_transaction_read_only", "on")
    cluster.promote()

    cluster.wait_for_declarations()
    cluster.load()
    cluster.check()
