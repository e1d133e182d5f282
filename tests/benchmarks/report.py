"""Make Markdown tables and SVG plots from the files written by ``--json``."""

import json
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from . import plots
from .environments import ROOT

Result = dict[str, Any]

# Column headings, in order. Other measurements are omitted from the tables.
COLUMNS = {
    "page_ms": "ms",
    "statements": "statements",
    "longest_ms": "slowest query, ms",
    "messages_per_s": "messages/s",
    "over_kombu": "of four threads",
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
    "supervisor_pss_mb": "of which supervisor",
    "child_pss_mb": "child",
}
OURS, GRAPHILE, PGQUEUER = "django_pgqueue", "graphile-worker", "pgqueuer"
TASKS_DB, OX = "django-tasks-db", "django-ox"


class Goal(NamedTuple):
    """
    A target for a *benchmark*: a lower or upper *bound* on one of our measurements, or on its ratio to *other*.

    *other* is (system, variant, measurement).
    """

    benchmark: str
    ours: tuple[str, str]  # Variant, measurement.
    other: tuple[str, str, str] | None
    sign: str
    bound: float


GOALS = (
    Goal("orm", ("sync-1-default", "over_loop"), None, "≥", 0.8),
    Goal("orm", ("sync-4-default", "over_loop"), None, "≥", 0.8),
    Goal("orm", ("async-1-default", "over_loop"), None, "≥", 0.8),
    Goal("orm", ("async-4-default", "over_loop"), None, "≥", 0.8),
    Goal("orm", ("sync-1-default", "jobs_per_s"), (OX, "sync-1-default", "jobs_per_s"), "≥", 5),
    Goal("orm", ("sync-4-default", "jobs_per_s"), (OX, "sync-4-default", "jobs_per_s"), "≥", 5),
    Goal("drain", ("sync-1", "jobs_per_s"), (GRAPHILE, "async-1", "jobs_per_s"), "≥", 0.9),
    Goal("drain", ("sync-1", "jobs_per_s"), (PGQUEUER, "async-1", "jobs_per_s"), "≥", 1.5),
    Goal("drain", ("sync-2", "jobs_per_s"), (GRAPHILE, "async-2", "jobs_per_s"), "≥", 1.0),
    Goal("drain", ("async-1", "jobs_per_s"), (PGQUEUER, "async-1", "jobs_per_s"), "≥", 1.0),
    Goal("drain", ("sync-1", "jobs_per_s"), (TASKS_DB, "sync-1", "jobs_per_s"), "≥", 50),
    Goal("drain", ("sync-1-results", "jobs_per_s"), (OURS, "sync-1", "jobs_per_s"), "≥", 0.7),
    Goal("drain", ("sync-1", "python_us_per_job"), None, "≤", 15),
    Goal("horizon", ("pinned", "last_over_first"), None, "≥", 0.95),
    Goal("horizon", ("pinned", "claim_p99_last_ms"), (OURS, "pinned", "claim_p99_first_ms"), "≤", 1.5),
    Goal("horizon", ("soak", "per_s"), None, "≥", 790),
    Goal("horizon", ("soak", "backlog_p99"), None, "≤", 80),  # A tenth of a second's worth of jobs.
    Goal("backlog", ("full", "over_empty"), None, "≤", 1.3),
    Goal("latency", ("idle-worker", "p50_ms"), None, "≤", 1.0),
    Goal("latency", ("idle-worker", "p99_ms"), None, "≤", 4.0),
    Goal("latency", ("loaded", "p95_ms"), None, "≤", 10.0),
    Goal("latency", ("long-enqueue", "p95_ms"), None, "≤", 10.0),
    Goal("enqueue", ("single", "per_s"), (PGQUEUER, "single", "per_s"), "≥", 1.0),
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
)


def report(files: Sequence[Path], svg: Path | None = None) -> str:
    """Return Markdown with the results, goals and machines in *files*. Write plots to the directory *svg*."""
    runs = [json.loads(path.read_text()) for path in files]
    parts = []
    for run in runs:
        parts.append(f"### {run['benchmark']}\n\n{_table(run['results'])}")
        if svg:
            parts += _draw(svg, _plots(run["benchmark"], run["results"]))
    parts.append(f"### Goals\n\n{_goals(runs)}")
    parts.append(f"### The machine\n\n{_machines(runs)}")
    return "\n\n".join(parts)


def _draw(svg: Path, plots: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Write *plots* to the directory *svg* and yield image links for docs/topics/performance.md."""
    svg.mkdir(parents=True, exist_ok=True)
    for name, image in plots:
        path = svg / f"{name}.svg"
        path.write_text(image)
        yield f"![{name}]({os.path.relpath(path, ROOT / 'docs' / 'topics')})"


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
    found = {
        (run["benchmark"], result["system"], result["variant"], name): value
        for run in runs
        for result in run["results"]
        for name, value in result.items()
    }
    for goal in GOALS:
        ours = found.get((goal.benchmark, OURS, *goal.ours))
        other = found.get((goal.benchmark, *goal.other)) if goal.other else 1.0
        if ours is None or not other:
            continue
        what = f"{COLUMNS[goal.ours[1]]}" + (f", over {goal.other[0]} {goal.other[1]}" if goal.other else "")
        if goal.other and goal.other[:2] == (OURS, goal.ours[0]):
            what = f"{goal.ours[1]} / {goal.other[2]}"
        measured = ours / other
        met = measured >= goal.bound if goal.sign == "≥" else measured <= goal.bound
        mark = "" if met else " **missed**"
        lines.append(
            f"| {goal.benchmark} | {goal.ours[0]} | {what} | {_number(measured)}{mark} | {goal.sign} {goal.bound:g} |"
        )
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
    for name, title in (("jobs_per_s", "jobs per second"), ("per_s", "jobs per second"), ("p50_ms", "p50, ms")):
        if benchmark in ("drain", "enqueue", "latency") and (
            shown := [result for result in successful if name in result]
        ):
            for variants in _groups(benchmark, shown):
                rows = [
                    (f"{result['system']} {result['variant']}", result[name], result["system"] == OURS)
                    for result in variants
                ]
                label = benchmark if benchmark != "enqueue" else f"enqueue-{variants[0]['variant']}"
                yield label, plots.bars(f"{label}: {title}", rows)
    if lines := [
        (result["system"], result["rates"])
        for result in successful
        if result["variant"] == "pinned" and "rates" in result
    ]:
        yield "horizon", plots.lines("horizon pinned: throughput over the run, in percent of its initial value", lines)


def _groups(benchmark: str, results: Sequence[Result]) -> list[list[Result]]:
    """Group results by plot. enqueue has one plot per variant, because their scales differ widely."""
    if benchmark == "latency":
        return [[result for result in results if result["variant"] == "idle-worker"]]
    if benchmark == "drain":
        return [results]
    variants = dict.fromkeys(result["variant"] for result in results)
    return [[result for result in results if result["variant"] == variant] for variant in variants]
