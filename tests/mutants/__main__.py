"""Remove each guard in the queue's SQL once, and list those without which the fast tests still pass."""

import argparse
import os
import shutil
import sys
from collections import Counter
from pathlib import Path

import pytest

from . import guards, subjects

ROOT = guards.PACKAGE.parent
FOLDER = ROOT / ".mutants"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", help="a module or statement, such as claim, db/limits or PRUNE_SQL")
    parser.add_argument("--excepted", action="store_true", help="also try the guards in exceptions.txt")
    options = parser.parse_args()

    all_guards = subjects.all_guards()
    chosen = [guard for guard in all_guards if not options.names or any(_has(guard, name) for name in options.names)]
    if not chosen:
        parser.error(f"No guard has such a name. The modules are: {', '.join(subjects.TESTS)}")
    exceptions = subjects.exceptions()
    verdicts = _run([guard for guard in chosen if options.excepted or guard.name not in exceptions], all_guards)
    for guard in chosen:
        if guard.name in exceptions and verdicts.get(guard) != "caught":
            verdicts[guard] = "excepted"

    uncaught = [guard for guard in chosen if verdicts[guard] in ("survived", "invalid")]
    for guard in uncaught:
        print(f"{verdicts[guard]:9}{guard.name}  (line {guard.line})")
    counts = Counter(verdicts.values())
    print(f"{len(chosen)} mutants:", ", ".join(f"{count} {verdict}" for verdict, count in sorted(counts.items())))
    return 1 if uncaught else 0


def _has(guard: guards.Guard, name: str) -> bool:
    return name in guard.source or name in (guard.statement, guard.name)


def _run(chosen: list[guards.Guard], all_guards: list[guards.Guard]) -> dict[guards.Guard, str]:
    if not chosen:
        return {}
    _import_marked_copy(all_guards)
    from .runner import Runner

    os.environ.pop("DATABASE_URL", None)  # the runner drops and creates databases, so it needs its own server
    os.environ["TEST_SERVER"] = str(FOLDER / "postgres")
    tests = {guard: tuple(f"tests/{path}" for path in subjects.TESTS[guard.source]) for guard in chosen}
    paths = sorted({str(ROOT / path) for paths in tests.values() for path in paths})
    runner = Runner(tests, all_guards, FOLDER / "memory.json")
    if code := pytest.main(["-qq", "--tb=line", *paths], plugins=[runner]):
        sys.exit(code)
    return runner.verdicts


def _import_marked_copy(all_guards: list[guards.Guard]) -> None:
    copy = FOLDER / guards.PACKAGE.name
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(guards.PACKAGE, copy)
    for source in subjects.TESTS:
        file = copy / source
        file.write_text(guards.mark(file.read_text(), [guard for guard in all_guards if guard.source == source]))
    sys.path.insert(0, str(FOLDER))
    import django_pgqueue

    assert Path(django_pgqueue.__file__).parent == copy


if __name__ == "__main__":
    sys.exit(main())
