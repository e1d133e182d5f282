"""Compare the producers' ledger with the job rows and recorded effects."""

from collections import Counter, defaultdict
from collections.abc import Collection
from typing import Any

from . import dead_letters, limits
from .kinds import KINDS, Kind, child_of
from .producers import Fate, Ledger
from .server import Server

# A handler's job has the token of its dead letter, and is checked in `dead_letters`.
JOBS_SQL = "SELECT id, args->>0, status, attempts FROM django_pgqueue_job WHERE dead_letter IS NULL ORDER BY id"
EFFECTS_SQL = "SELECT token, job_id, claimed_at FROM chaos_effect"
ONCE_EFFECTS_SQL = "SELECT token FROM chaos_once"
EARLY_SQL = """
SELECT job.args->>0, dependency.id
  FROM django_pgqueue_jobdependency
  JOIN django_pgqueue_job AS job ON job.id = job_id
  JOIN django_pgqueue_job AS dependency ON dependency.id = depends_on_id
 WHERE job.started_at < COALESCE(dependency.finished_at, 'infinity')
"""
DEPENDENTS_SQL = "SELECT count(DISTINCT job_id) FROM django_pgqueue_jobdependency"
# If a trigger rejects a job's outcome and then accepts its failure, the job is a dead letter that says so.
REFUSED_SQL = """
SELECT args->>0 FROM django_pgqueue_job
 WHERE id = ANY(%s::bigint[]) AND status = 'failed' AND dead_letter IS NULL
   AND starts_with(last_error, 'UnstorableResult: The database refused')
"""
FINISHED = ("done", "failed", "cancelled")
MUST_BE_ZERO = (
    "lost",
    "stuck",
    "started_early",
    "forgotten",
    "rolled_back_effects",
    "atomic_doubled",
    "claims_run_twice",
    "wrong_handlers",
    "limits_exceeded",
    "workers_lost",
)
SHOWN = 10  # Examples shown for each kind of violation.


class Verdict:
    """
    `numbers` holds the totals, and `violations` the details for those that must be zero.

    *rejected_ids* are the jobs whose rows a fault has made a trigger reject.
    """

    def __init__(self, server: Server, ledger: Ledger, rejected_ids: Collection[int] = ()) -> None:
        self._refused = {token for (token,) in server.fetch(REFUSED_SQL, [list(rejected_ids)])}
        self.violations: dict[str, list[str]] = defaultdict(list)
        self._jobs: dict[str, list[tuple[int, str, int]]] = defaultdict(list)
        for job_id, token, status, attempts in server.fetch(JOBS_SQL):
            self._jobs[token].append((job_id, status, attempts))
        runs = server.fetch(EFFECTS_SQL)
        self._effects = Counter(token for token, _, _ in runs)
        self._effects.update(token for (token,) in server.fetch(ONCE_EFFECTS_SQL))
        entries = ledger.entries
        enqueued = [token for token, entry in entries.items() if self._is_enqueued(token, entry.fate)]
        rolled_back = [token for token in entries if token not in set(enqueued)]
        for token in [*enqueued]:
            kind = KINDS[entries[token].kind]
            self._check(token, kind)
            if kind.has_child and self._statuses(token) == ["done"]:
                enqueued.append(child_of(token))
                self._check(child_of(token), KINDS["quick"])
        for token in {*rolled_back, *self._jobs, *self._effects} - set(enqueued):
            if self._jobs[token] or self._effects[token]:
                self._add_violation("rolled_back_effects", token, "was rolled back")
        for (token, _job, claimed_at), count in Counter(runs).items():
            if count > 1:
                self._add_violation("claims_run_twice", token, f"the claim of {claimed_at} ran {count} times")
        for token, dependency in server.fetch(EARLY_SQL):
            self._add_violation("started_early", token, f"started before job {dependency} had finished")
        handlers = dead_letters.examine(server, rejected_ids)
        self.violations["wrong_handlers"] += handlers.violations
        limited = limits.examine(server)
        self.violations["limits_exceeded"] += limited.violations
        statuses = Counter(status for jobs in self._jobs.values() for _, status, _ in jobs)
        doubled = [token for token in enqueued if self._effects[token] > 1]
        self.numbers: dict[str, Any] = {
            "enqueued": len(enqueued),
            "rolled_back": len(rolled_back),
            "done": statuses["done"],
            "failed": statuses["failed"],
            "cancelled": statuses["cancelled"],
            "dependents": server.fetch(DEPENDENTS_SQL)[0][0],
            "effects": self._effects.total(),
            "doubled": len(doubled),
            "refused_outcomes": len(self._refused),
            "dead_letters": handlers.causes,
            "handlers": handlers.statuses,
            "limited_calls": limited.calls,
            **{name: len(self.violations[name]) for name in MUST_BE_ZERO},
        }

    def add_violations(self, name: str, messages: list[str]) -> None:
        self.violations[name] += messages
        self.numbers[name] = len(self.violations[name])

    @property
    def passed(self) -> bool:
        return not any(self.numbers[name] for name in MUST_BE_ZERO)

    def explanations(self) -> list[str]:
        return [f"{name}: {message}" for name in MUST_BE_ZERO for message in self.violations[name][:SHOWN]]

    def _is_enqueued(self, token: str, fate: Fate) -> bool:
        return fate is Fate.COMMITTED or (fate is Fate.UNKNOWN and token in self._jobs)

    def _statuses(self, token: str) -> list[str]:
        return [status for _, status, _ in self._jobs[token]]

    def _check(self, token: str, kind: Kind) -> None:
        name = kind.task
        effects = self._effects[token]
        statuses = self._statuses(token)
        if len(statuses) != 1:
            self._add_violation("lost", token, f"{name}, was committed and has {len(statuses)} rows")
        elif statuses[0] not in FINISHED:
            self._add_violation("stuck", token, f"{name}, has not finished")
        elif token in self._refused:
            pass
        elif statuses[0] != kind.final_status:
            self._add_violation("lost", token, f"{name}, should be {kind.final_status}")
        elif kind.has_effect and not effects:
            self._add_violation("lost", token, f"{name}, left no effect")
        if kind.is_once and effects > (statuses == ["done"]):
            self._add_violation("atomic_doubled", token, f"{name}, has too many effects")

    def _add_violation(self, name: str, token: str, message: str) -> None:
        jobs = ", ".join(f"job {id} {status} after {attempts} attempts" for id, status, attempts in self._jobs[token])
        self.violations[name].append(f"{token} ({jobs or 'no job'}; {self._effects[token]} effects) {message}")
