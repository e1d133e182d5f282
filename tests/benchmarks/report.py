"""Make Markdown tables and SVG plots from the files written by ``--json``."""

import json
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from . import plots

Result = dict[str, Any]

# Column headings, in order. Other measurements are omitted from the tables.
COLUMNS = {
    "commits_per_job": "commits/job",
    "instructions": "instructions/job",
    "overhead": "beyond the plain loop",
    "page_ms": "ms",
    "statements": "statements",
    "longest_ms": "slowest query, ms",
    "messages_per_s": "messages/s",
    "over_kombu": "of four threads",
    "over_fastest_peer": "of the fastest peer",
    "queue_us_per_message": "queuing, µs/message",
    "logins": "logins",
    "jobs_per_s": "jobs/s",
    "cpu_us_per_job": "worker's CPU, µs/job",
    "python_us_per_job": "child's CPU excluding the task, µs/job",
    "last_over_first": "last / first tenth",
    "claim_p50_first_ms": "claim p50 first, ms",
    "claim_p50_last_ms": "last",
    "claim_p99_first_ms": "claim p99 first, ms",
    "claim_p99_last_ms": "last",
    "p50_ms": "p50, ms",
    "p95_ms": "p95, ms",
    "p99_ms": "p99, ms",
    "max_ms": "longest, ms",
    "claims_per_job": "claims/job",
    "late_percent": "over 150 ms beside a free slot, %",
    "server_ms_per_job": "server's CPU, ms/job",
    "disk_bytes_per_job": "disk, bytes/job",
    "per_s": "jobs/s",
    "client_us_per_job": "client's CPU, µs/job",
    "backlog_p50": "backlog p50",
    "backlog_p99": "p99",
    "backlog_max": "max",
    "backlog_end": "at the end",
    "commits_per_s": "commits/s",
    "over_plain": "of plain",
    "over_commits": "of pgbench's commits",
    "over_loop": "of the plain loop",
    "over_celery": "of Celery",
    "over_celery_kept": "of Celery with kept connections",
    "connections": "peak connections",
    "threads": "peak threads",
    "failed_attempts": "failed attempts",
    "logins_per_job": "logins per job",
    "round_trips_per_job": "round trips/job",
    "wal_bytes_per_job": "WAL, bytes/job",
    "resumed_per_s": "resumed jobs/s",
    "buffers_per_job": "buffers/job",
    "claim_1_ms": "claim of 1, ms",
    "claim_100_ms": "claim of 100, ms",
    "sweep_ms": "scan, ms",
    "over_empty": "of empty",
    "rows_per_job": "rows read/job",
    "over_least": "of the smaller case",
    "over_none": "speed relative to no blocked jobs",
    "statements_per_s": "statements/s",
    "transactions_per_s": "transactions/s",
    "statements_per_job": "statements/job",
    "transactions_per_job": "transactions/job",
    "cpu_percent": "CPU, %",
    "pss_mb": "PSS, MB",
    "startup_cpu_s": "CPU to start, s",
    "supervisor_pss_mb": "of which supervisor",
    "child_pss_mb": "child",
}
OURS, GRAPHILE, PGQUEUER = "django_pgqueue", "graphile-worker", "pgqueuer"
TASKS_DB, OX, CELERY = "django-tasks-db", "django-ox", "celery"
# The bar charts of each benchmark, by name: the prefix of the variants that it shows, and the measurement.
BARS = {
    "orm": {"orm-1": ("sync-1", "jobs_per_s"), "orm-4": ("sync-4", "jobs_per_s")},
    "io": {"io": ("", "jobs_per_s")},
    "drain": {"drain": ("", "jobs_per_s")},
    "enqueue": {"enqueue-single": ("single", "per_s"), "enqueue-bulk": ("bulk", "per_s")},
    "latency": {"latency": ("idle-worker", "p50_ms")},
    "memory": {"memory": ("", "pss_mb")},
}


class Goal(NamedTuple):
    """
    A target for a *benchmark*: a lower or upper *bound* on one of our measurements, or on its ratio to *other*.

    *other* is (system, variant, measurement). A row of the summary may have no *bound*.
    """

    benchmark: str
    ours: tuple[str, str]  # Variant, measurement.
    other: tuple[str, str, str] | None
    sign: str
    bound: float | None
    system: str = OURS


# Ratios, by workload and what it is compared with. Those with "≤" are inverted, so that higher is always better.
SUMMARY = {
    ("10,000 HTTP requests at once", "plain loop"): Goal("waiting", ("default", "over_loop"), None, "≥", None),
    ("1,000 traced downloads at once", "plain loop"): Goal("waiting", ("realistic", "over_loop"), None, "≥", None),
    ("1,000 waiting ORM tasks", "plain loop"): Goal("io", ("shared", "over_loop"), None, "≥", None),
    ("1,000 waiting ORM tasks", "Celery"): Goal(
        "io", ("shared", "jobs_per_s"), (CELERY, "threads", "jobs_per_s"), "≥", None
    ),
    **{
        (f"{tasks}, {slots}", other): Goal("orm", (f"sync-{slots[0]}-default", name), None, "≥", bound, system)
        for tasks, system, other, name, bound in (
            ("ORM tasks", OURS, "plain loop", "over_loop", 0.9),
            ("ORM tasks", OURS, "Celery", "over_celery", 2),
            ("ORM tasks", OURS, "Celery, kept connections", "over_celery_kept", 2),
            ("Celery bridge", "bridge-prefork", "Celery", "over_celery", 1),
            ("Celery bridge", "bridge-prefork", "Celery, kept connections", "over_celery_kept", 1),
        )
        for slots in ("1 slot", "4 slots")
    },
    ("Single enqueue", PGQUEUER): Goal("enqueue", ("single", "per_s"), (PGQUEUER, "single", "per_s"), "≥", 1),
    ("Single enqueue, prepared", PGQUEUER): Goal(
        "enqueue", ("single-prepared", "per_s"), (PGQUEUER, "single", "per_s"), "≥", None
    ),
    ("Single enqueue", "Celery"): Goal("enqueue", ("single", "per_s"), (CELERY, "single", "per_s"), "≥", None),
    **{
        ("Enqueue on a new connection", other): Goal(
            "enqueue", ("request", "per_s"), (other, "request", "per_s"), "≥", None
        )
        for other in (TASKS_DB, "procrastinate")
    },
    ("Bulk enqueue", PGQUEUER): Goal("enqueue", ("bulk", "per_s"), (PGQUEUER, "bulk", "per_s"), "≥", None),
    ("No-op drain, 1 process", GRAPHILE): Goal(
        "drain", ("sync-1", "jobs_per_s"), (GRAPHILE, "async-1", "jobs_per_s"), "≥", 1.1
    ),
    ("No-op drain, 2 processes", GRAPHILE): Goal(
        "drain", ("sync-2", "jobs_per_s"), (GRAPHILE, "async-2", "jobs_per_s"), "≥", 1.1
    ),
    ("Pickup speed", GRAPHILE): Goal("latency", ("idle-worker", "p50_ms"), (GRAPHILE, "idle-worker", "p50_ms"), "≤", 1),
    ("Pickup speed", "Celery"): Goal(
        "latency", ("idle-worker", "p50_ms"), (CELERY, "idle-worker", "p50_ms"), "≤", None
    ),
    ("ORM tasks, 2 ms delay, 1 slot", "plain loop"): Goal("network", ("orm-1", "over_loop"), None, "≥", None),
    ("ORM tasks, 2 ms delay, 4 slots", "plain loop"): Goal("network", ("orm-4", "over_loop"), None, "≥", None),
    ("Pinned horizon, last tenth", "first tenth"): Goal("horizon", ("pinned", "last_over_first"), None, "≥", 0.95),
}
GOALS = (
    Goal("waiting", ("default", "over_loop"), None, "≥", 0.8),
    Goal("waiting", ("default", "threads"), None, "≤", 63),
    Goal("waiting", ("default", "pss_mb"), None, "≤", 300),
    Goal("io", ("shared", "jobs_per_s"), (CELERY, "threads", "jobs_per_s"), "≥", 1),
    Goal("io", ("shared", "connections"), None, "≤", 20),
    Goal("io", ("shared", "threads"), None, "≤", 63),
    Goal("io", ("shared", "pss_mb"), None, "≤", 130),
    Goal("io", ("shared-fifth", "failed_attempts"), None, "≤", 0),
    Goal("io", ("shared-fifth", "jobs_per_s"), (OURS, "shared", "jobs_per_s"), "≥", 0.2),
    Goal("drain", ("async-1", "cpu_us_per_job"), (OURS, "sync-1", "cpu_us_per_job"), "≤", 1.5),
    Goal("queues", ("paced-500", "over_least"), None, "≤", 3),
    Goal("queues", ("backlog-500", "over_least"), None, "≤", 3),
    Goal("memory", ("all-1", "pss_mb"), (CELERY, "prefork-1", "pss_mb"), "≤", 1),
    Goal("memory", ("all-4", "pss_mb"), (CELERY, "prefork-4", "pss_mb"), "≤", 0.65),
    Goal("orm", ("async-1-default", "over_loop"), None, "≥", 0.8),
    Goal("orm", ("async-4-default", "over_loop"), None, "≥", 0.8),
    Goal("orm", ("sync-1-default", "jobs_per_s"), (OX, "sync-1-default", "jobs_per_s"), "≥", 5),
    Goal("orm", ("sync-4-default", "jobs_per_s"), (OX, "sync-4-default", "jobs_per_s"), "≥", 5),
    Goal("drain", ("sync-1", "jobs_per_s"), (PGQUEUER, "async-1", "jobs_per_s"), "≥", 1.5),
    Goal("drain", ("async-1", "jobs_per_s"), (PGQUEUER, "async-1", "jobs_per_s"), "≥", 1.0),
    Goal("drain", ("sync-1", "jobs_per_s"), (TASKS_DB, "sync-1", "jobs_per_s"), "≥", 50),
    Goal("drain", ("sync-1-results", "jobs_per_s"), (OURS, "sync-1", "jobs_per_s"), "≥", 0.7),
    Goal("drain", ("sync-1", "python_us_per_job"), None, "≤", 15),
    Goal("horizon", ("pinned", "claim_p99_last_ms"), (OURS, "pinned", "claim_p99_first_ms"), "≤", 1.5),
    Goal("horizon", ("soak", "per_s"), None, "≥", 790),
    Goal("horizon", ("soak", "backlog_p99"), None, "≤", 80),  # A tenth of a second's worth of jobs.
    Goal("backlog", ("full", "over_empty"), None, "≤", 1.3),
    Goal("latency", ("idle-worker", "p50_ms"), None, "≤", 1.0),
    Goal("latency", ("idle-worker", "p99_ms"), None, "≤", 4.0),
    Goal("latency", ("loaded", "p95_ms"), None, "≤", 10.0),
    Goal("latency", ("long-enqueue", "p95_ms"), None, "≤", 10.0),
    Goal("enqueue", ("single", "per_s"), (TASKS_DB, "single", "per_s"), "≥", 1.3),
    Goal("enqueue", ("bulk", "per_s"), (PGQUEUER, "bulk", "per_s"), "≥", 1.0),
    Goal("notify", ("enqueue", "over_plain"), None, "≥", 0.85),
    Goal("idle", ("idle", "statements_per_s"), None, "≤", 1.5),
    Goal("idle", ("idle", "cpu_percent"), None, "≤", 0.5),
    Goal("idle", ("20-children", "statements_per_job"), None, "≤", 6),
    Goal("lanes", ("in-order", "over_commits"), None, "≥", 0.1),
    Goal("lanes", ("pinned", "last_over_first"), None, "≥", 0.9),
    Goal("lanes", ("beside-parked", "over_none"), None, "≥", 0.95),
    Goal("keys", ("orm-keys", "over_plain"), None, "≥", 0.7),
    Goal("keys", ("many-keys", "over_least"), None, "≤", 1.5),
    Goal("keys", ("many-future", "over_least"), None, "≤", 1.5),
    Goal("dependencies", ("few", "callback_ms"), None, "≤", 100),
    Goal("dependencies", ("many", "over_least"), None, "≤", 1.5),
    Goal("messages", ("plain", "over_kombu"), None, "≥", 0.5),
    Goal("mixed", ("mixed", "p95_ms"), (OURS, "own-queue", "p95_ms"), "≤", 1.5),
    Goal("mixed", ("urgent", "max_ms"), None, "≤", 500),
    Goal("mixed", ("urgent", "max_ms"), (CELERY, "urgent", "max_ms"), "≤", 1),
    *(Goal("mixed", (f"{load}-default", "late_percent"), None, "≤", 1) for load in ("short", "long")),
    *(
        Goal("mixed", (f"{load}-default", "p99_ms"), (peer, f"{load}-{age}", "p99_ms"), "≤", 1)
        for load in ("short", "long")
        for peer in (CELERY, "procrastinate")
        for age in ("default", "kept")
    ),
)


def report(files: Sequence[Path], svg: Path | None = None) -> str:
    """Return Markdown with the summary, results, goals and machines of *files*. Write plots to the folder *svg*."""
    runs = [json.loads(path.read_text()) for path in files]
    parts = []
    measured = {key: ratio for key, goal in SUMMARY.items() if (ratio := _measured(goal, runs))}
    if ratios := {key: ratio if SUMMARY[key].sign == "≥" else 1 / ratio for key, ratio in measured.items()}:
        parts.append(f"### Summary\n\n{_summary(ratios)}")
        if svg:
            parts += _draw(svg, [("summary", _summary_plot(ratios))])
    for run in runs:
        parts.append(f"### {run['benchmark']}\n\n{_table(run['results'])}")
        if svg:
            parts += _draw(svg, _plots(run["benchmark"], run["results"]))
    parts.append(f"### Other goals\n\n{_goals(runs)}")
    parts.append(f"### The machine\n\n{_machines(runs)}")
    return "\n\n".join(parts)


def _measured(goal: Goal, runs: Sequence[dict[str, Any]]) -> float | None:
    """Return the value that *goal* bounds, or ``None`` if *runs* lack a measurement."""
    found = {
        (result["system"], result["variant"], name): value
        for run in runs
        if run["benchmark"] == goal.benchmark
        for result in run["results"]
        for name, value in result.items()
    }
    ours, other = found.get((goal.system, *goal.ours)), found.get(goal.other) if goal.other else 1.0
    return None if ours is None or not other else ours / other


def _summary(ratios: dict[tuple[str, str], float]) -> str:
    rows = [f"| {' | '.join(key)} | {_number(ratio)} |" for key, ratio in ratios.items()]
    return "\n".join(["| Workload | Compared with | Ratio |", "|---|---|--:|", *rows])


def _verdict(goal: Goal, measured: float) -> str:
    """Return the cells for the *measured* value and its *goal*."""
    if goal.bound is None:
        return f"{_number(measured)} |"
    is_met = measured >= goal.bound if goal.sign == "≥" else measured <= goal.bound
    return f"{_number(measured)}{'' if is_met else ' **missed**'} | {goal.sign} {goal.bound:g}"


def _summary_plot(ratios: dict[tuple[str, str], float]) -> str:
    rows = [(" vs. ".join(key), ratio) for key, ratio in ratios.items()]
    return plots.ratios(f"{OURS} relative to each comparison, on a logarithmic scale", rows)


def _draw(svg: Path, plots: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Write *plots* to the directory *svg* and yield their image links."""
    svg.mkdir(parents=True, exist_ok=True)
    for name, image in plots:
        path = svg / f"{name}.svg"
        path.write_text(image)
        yield f"![{name}]({path})"


def _table(results: Sequence[Result]) -> str:
    names = [name for name in COLUMNS if any(name in result for result in results)]
    lines = [
        f"| | | {' | '.join(COLUMNS[name] for name in names)} | runs |",
        f"|---|---|{'--:|' * (len(names) + 1)}",
    ]
    for result in results:
        if "error" in result:
            cells = ["an error", *[""] * (len(names) - 1)]
        else:
            cells = [_cell(result, name, with_range=index == 0) for index, name in enumerate(names)]
        lines.append(f"| {result['system']} | {result['variant']} | {' | '.join(cells)} | {result['runs']} |")
    return "\n".join(lines)


def _cell(result: Result, name: str, with_range: bool) -> str:
    if name not in result:
        return ""
    each = result["each"].get(name, []) if with_range else []
    text = _number(result[name])
    return f"{text} ({_number(min(each))} to {_number(max(each))})" if len(each) > 1 else text


def _number(value: float) -> str:
    if abs(value) >= 1_000:
        return f"{value:,.0f}"
    return f"{value:.3g}" if abs(value) < 100 else f"{value:.0f}"


def _goals(runs: Sequence[dict[str, Any]]) -> str:
    lines = ["| | | | measured | goal |", "|---|---|---|--:|--:|"]
    for goal in GOALS:
        if (measured := _measured(goal, runs)) is None:
            continue
        what = COLUMNS.get(goal.ours[1], goal.ours[1]) + (
            f", over {goal.other[0]} {goal.other[1]}" if goal.other else ""
        )
        if goal.other and goal.other[:2] == (OURS, goal.ours[0]):
            what = f"{goal.ours[1]} / {goal.other[2]}"
        lines.append(f"| {goal.benchmark} | {goal.ours[0]} | {what} | {_verdict(goal, measured)} |")
    return "\n".join(lines)


def _machines(runs: Sequence[dict[str, Any]]) -> str:
    """Return one line per machine, combining runs that differ only in the measured disk speed."""
    disks: dict[str, list[int]] = {}
    for run in runs:
        machine = run["machine"]
        settings = ", ".join(f"`{name} = {value}`" for name, value in machine["settings"].items() if value)
        line = (
            f"{machine['cpu']}, {machine['cores']} cores, {machine['memory_gb']:g} GB, {machine['system']}. "
            f"PostgreSQL {machine['postgresql']}, {settings}. "
            f"Python {machine['python']}, Django {machine['django']}, psycopg {machine['psycopg']}."
        )
        disks.setdefault(line, []).append(machine["fdatasync_per_s"])
    return "\n\n".join(
        f"{line} The disk completed {_range(rates)} `fdatasync` calls of 8 kB per second before each benchmark."
        for line, rates in disks.items()
    )


def _range(values: Sequence[int]) -> str:
    least, greatest = min(values), max(values)
    return f"{least:,}" if least == greatest else f"{least:,} to {greatest:,}"


def _plots(benchmark: str, results: Sequence[Result]) -> Iterable[tuple[str, str]]:
    """Yield (name, SVG) pairs."""
    successful = [result for result in results if "error" not in result]
    for name, (variants, measurement) in BARS.get(benchmark, {}).items():
        if rows := [
            (
                f"{result['system']} {result['variant']}",
                result[measurement],
                result["system"].startswith((OURS, "bridge")),
            )
            for result in successful
            if result["variant"].startswith(variants)
        ]:
            yield name, plots.bars(f"{name}: {COLUMNS[measurement]}", rows)
    if lines := [
        (result["system"], result["rates"])
        for result in successful
        if result["variant"] == "pinned" and "rates" in result
    ]:
        yield "horizon", plots.lines("horizon pinned: throughput over the run, in percent of its initial value", lines)
