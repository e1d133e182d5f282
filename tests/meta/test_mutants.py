"""``make mutants`` finds the guards in the source, and its lists are current."""

from tests.mutants import guards, subjects
from tests.support.helpers import run_sql

MODULE = '''
"""Not SQL: WHERE a AND b."""
A_SQL = f"""
SELECT GREATEST(a, f(b, c)), CASE kind WHEN 'x OR y' THEN 1 END  -- WHERE d
  FROM t WHERE e BETWEEN 1 AND 2 AND (f IS DISTINCT FROM %(f)s OR {G}) ORDER BY id FOR SHARE SKIP LOCKED
"""
'''


def test_conditions_locks_and_bounds_are_found():
    assert [(guard.kind, guard.name.removeprefix("a.py A_SQL: ")) for guard in guards.find("a.py", MODULE)] == [
        ("bound", "a"),
        ("bound", "f(b, c)"),
        ("and", "e BETWEEN 1 AND 2"),
        ("and", "(f IS DISTINCT FROM %(f)s OR {G})"),
        ("or", "f IS DISTINCT FROM %(f)s"),
        ("or", "{G}"),
        ("lock", "FOR SHARE SKIP LOCKED"),
        ("lock", "SKIP LOCKED"),
    ]


def test_a_mutant_lacks_exactly_one_guard(db):
    module = 'A_SQL = "SELECT array_agg(n) FROM generate_series(1, 4) AS n WHERE n = 1 OR n > 2 AND n < 4"'
    found = guards.find("a.py", module)
    marked = guards.mark(module, found).split('"')[1]

    assert run_sql(marked) == [([1, 3],)]
    assert [run_sql(guards.remove(marked, guard))[0][0] for guard in found] == [[3], [1], [1, 2, 3], [1, 3, 4]]


def test_the_listed_guards_and_tests_exist():
    assert subjects.exceptions() - {guard.name for guard in subjects.all_guards()} == set()
    for paths in subjects.TESTS.values():
        assert [path for path in paths if not (guards.PACKAGE.parent / "tests" / path).exists()] == []
