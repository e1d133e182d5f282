"""Command line of ``python -m tests.benchmarks``."""

import argparse
import json
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parent.parent.parent
sys.path[:0] = [str(ROOT), str(ROOT / "example_project")]  # For private_postgres.

from psycopg.conninfo import conninfo_to_dict  # noqa: E402

from . import (  # noqa: E402
    admin,
    backlog,
    cost,
    dead_letters,
    dependencies,
    drain,
    enqueue,
    fleet,
    history,
    horizon,
    idle,
    io,
    keys,
    lanes,
    latency,
    loads,
    mail,
    memory,
    messages,
    mixed,
    network,
    notify,
    orm,
    paused,
    queues,
    waiting,
)
from .bench import Case, Options, measure  # noqa: E402
from .machine import describe  # noqa: E402
from .report import report  # noqa: E402
from .server import Databases, find_pgbench, find_programs, private_server  # noqa: E402
from .systems import PEERS, Ours, Revision, System  # noqa: E402


class Benchmark(NamedTuple):
    """A benchmark's cases, the server settings it needs, and a function that adds ratios to its results."""

    cases: Callable[[Options], Sequence[Case]]
    settings: Callable[[Path | None], dict[str, str]] = lambda programs: {}
    add_ratios: Callable[[list[dict[str, Any]]], None] = lambda results: None


BENCHMARKS = {
    "orm": Benchmark(orm.cases, add_ratios=orm.add_ratios),
    "cost": Benchmark(cost.cases, add_ratios=cost.add_overhead),
    "io": Benchmark(io.cases, io.settings, io.add_ratios),
    "waiting": Benchmark(waiting.cases, add_ratios=io.add_ratios),
    "drain": Benchmark(drain.cases),
    "enqueue": Benchmark(enqueue.cases),
    "latency": Benchmark(latency.cases),
    "network": Benchmark(network.cases, add_ratios=network.add_ratios),
    "queues": Benchmark(queues.cases, idle.settings, queues.add_ratios),
    "memory": Benchmark(memory.cases),
    "paused": Benchmark(paused.cases),
    "dead-letters": Benchmark(dead_letters.cases),
    "horizon": Benchmark(horizon.cases, horizon.settings),
    "backlog": Benchmark(backlog.cases, add_ratios=backlog.add_ratios),
    "idle": Benchmark(idle.cases, idle.settings),
    "fleet": Benchmark(fleet.cases, fleet.settings),
    "notify": Benchmark(notify.cases, add_ratios=notify.add_ratios),
    "mixed": Benchmark(mixed.cases),
    "loads": Benchmark(loads.cases),
    "lanes": Benchmark(lanes.cases, add_ratios=lanes.add_ratios),
    "keys": Benchmark(keys.cases, add_ratios=keys.add_ratios),
    "dependencies": Benchmark(dependencies.cases, add_ratios=dependencies.add_ratios),
    "messages": Benchmark(messages.cases, add_ratios=messages.add_ratios),
    "mail": Benchmark(mail.cases, add_ratios=mail.add_ratios),
    "admin": Benchmark(admin.cases),
    "history": Benchmark(history.cases),
}


def main(argv: Sequence[str] | None = None) -> int:
    arguments = _arguments(argv)
    if arguments.benchmark == "report":
        print(report(arguments.files, arguments.svg))
        return 0
    benchmark = BENCHMARKS[arguments.benchmark]
    began = time.monotonic()
    with _databases(arguments, benchmark.settings(arguments.postgres)) as databases, ExitStack() as servers:
        options = Options(
            systems=[
                Ours(databases),
                *(Revision(databases, revision) for revision in arguments.revision),
                *(PEERS[name](databases) for name in arguments.peers),
            ],
            databases=databases,
            pgbench=find_pgbench(arguments.postgres),
            runs=arguments.runs,
            jobs=arguments.jobs,
            variants=arguments.variants,
            quick=arguments.quick,
            minutes=arguments.minutes,
        )
        Ours.flags = arguments.flags.split() if arguments.flags else None
        if options.pgbench is None:
            print("pgbench is not installed; skipping its baseline.", file=sys.stderr)
        options.systems = [system for system in options.systems if _is_ready(system, servers)]
        machine = describe(databases)
        results = measure(_chosen(benchmark.cases(options), arguments.cases), options.runs)
    benchmark.add_ratios(results)
    print(f"Finished in {time.monotonic() - began:.0f} s.", file=sys.stderr)
    text = json.dumps({"benchmark": arguments.benchmark, "machine": machine, "results": results}, indent=1)
    if arguments.json:
        arguments.json.write_text(text + "\n")
    else:
        print(text)
    return 1 if any("error" in result for result in results) else 0


def _chosen(cases: Sequence[Case], names: Sequence[str] | None) -> Sequence[Case]:
    by_name = {f"{case.system}:{case.variant}": case for case in cases}
    if unknown := [name for name in names or () if name not in by_name]:
        raise SystemExit(f"Unknown cases: {', '.join(unknown)}. Choose from {', '.join(by_name)}.")
    return [by_name[name] for name in names] if names else cases


@contextmanager
def _databases(arguments: argparse.Namespace, settings: dict[str, str]) -> Iterator[Databases]:
    directory = Path(tempfile.mkdtemp(prefix="pgqueue-bench-", dir=arguments.data))
    directory.chmod(0o755)  # The server may run as another user.
    try:
        if arguments.server:
            databases = Databases({**conninfo_to_dict(arguments.server)}, directory)
            try:
                yield databases
            finally:
                databases.drop_all()
        else:
            with private_server(directory, arguments.postgres, settings) as databases:
                yield databases
    finally:
        if not arguments.keep:
            shutil.rmtree(directory, ignore_errors=True)


def _is_ready(system: System, servers: ExitStack) -> bool:
    try:
        system.prepare(servers)
    except (RuntimeError, OSError) as error:  # For example, npm or the package index is unavailable.
        print(f"Skipping {system.name}. {error}", file=sys.stderr)
        return False
    return True


def _exit_on_signal(number: int, frame: object) -> None:
    for each in (signal.SIGTERM, signal.SIGINT):
        signal.signal(each, signal.SIG_IGN)
    raise SystemExit(128 + number)


def _arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks")
    commands = parser.add_subparsers(dest="benchmark", required=True, metavar="BENCHMARK")
    for name, benchmark in BENCHMARKS.items():
        description = sys.modules[benchmark.cases.__module__].__doc__ or ""
        command = commands.add_parser(
            name, help=description.strip().splitlines()[0].partition(": ")[2], description=description
        )
        command.formatter_class = argparse.RawDescriptionHelpFormatter
        _add_flags(command)
    reporter = commands.add_parser("report", help="make tables and plots from --json files")
    reporter.add_argument("files", nargs="+", type=Path, metavar="FILE")
    reporter.add_argument("--svg", type=Path, metavar="DIRECTORY", help="write plots to this directory")
    return parser.parse_args(argv)


def _add_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--peers", type=_peers, default=[], metavar="NAME,...", help=f"also measure these systems: {', '.join(PEERS)}"
    )
    parser.add_argument(
        "--revision",
        action="append",
        default=[],
        metavar="COMMIT",
        help="also measure this project at COMMIT; may be repeated",
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to FILE")
    parser.add_argument("--runs", type=int, default=3, metavar="N", help="runs per case (default: 3)")
    parser.add_argument("--jobs", type=int, metavar="N", help="jobs per run (default: enough for a second or two)")
    parser.add_argument(
        "--variants", type=lambda text: text.split(","), default=(), metavar="NAME,...", help="run only these variants"
    )
    parser.add_argument(
        "--cases", type=lambda text: text.split(","), metavar="SYSTEM:VARIANT,...", help="run only these cases"
    )
    parser.add_argument("--quick", action="store_true", help="use smaller sizes")
    parser.add_argument("--minutes", type=float, default=0, metavar="N", help="horizon only: soak test duration")
    parser.add_argument("--data", type=Path, metavar="DIRECTORY", help="server data directory; use a durable disk")
    parser.add_argument(
        "--postgres",
        type=lambda text: None if text == "wheel" else Path(text),
        default=find_programs(),
        metavar="DIRECTORY",
        help="directory of the PostgreSQL binaries, or 'wheel' (the default if PostgreSQL isn't installed)",
    )
    parser.add_argument("--flags", metavar="FLAGS", help="runworker flags that override those of every variant")
    parser.add_argument("--server", metavar="CONNINFO", help="use an existing server")
    parser.add_argument("--keep", action="store_true", help="keep the logs and the server's files")


def _peers(text: str) -> list[str]:
    names = [name for name in text.split(",") if name]
    if unknown := set(names) - PEERS.keys():
        raise argparse.ArgumentTypeError(f"unknown peers: {', '.join(sorted(unknown))}")
    return names


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _exit_on_signal)
    raise SystemExit(main())
