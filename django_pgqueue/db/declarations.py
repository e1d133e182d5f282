"""Which schedules each worker has in its code. Its children write them, and its scheduler reads them."""

import json
from typing import Any, NamedTuple

from .base import Connection, change, fetch

# `forgotten` removes the rows of workers that were killed. Their names are gone from the table of workers after a day.
DECLARE_SQL = """
WITH forgotten AS (
    DELETE FROM django_pgqueue_declaration
     WHERE declared_at < clock_timestamp() - interval '7 days'
       AND worker <> %(worker)s
       AND worker <> ALL(ARRAY(SELECT name FROM django_pgqueue_worker))
)
INSERT INTO django_pgqueue_declaration AS old (worker, definitions, is_complete, declared_at)
VALUES (%(worker)s, %(definitions)s::jsonb, %(is_complete)s, clock_timestamp())
    ON CONFLICT (worker) DO UPDATE
          SET definitions = EXCLUDED.definitions,
              is_complete = EXCLUDED.is_complete,
              declared_at = EXCLUDED.declared_at
        WHERE %(replace)s
          AND (old.definitions <> EXCLUDED.definitions OR old.is_complete <> EXCLUDED.is_complete)
"""

FORGET_SQL = """
DELETE FROM django_pgqueue_declaration WHERE worker = %(worker)s
"""

DECLARED_SQL = """
SELECT worker = %(worker)s, is_complete, COALESCE(definition.key, ''), definition.value ->> 'fingerprint',
       ARRAY(SELECT jsonb_array_elements_text(definition.value -> 'former_names'))
  FROM django_pgqueue_declaration
  JOIN django_pgqueue_worker ON name = worker
  LEFT JOIN LATERAL jsonb_each(definitions) AS definition ON true
 WHERE backend = %(backend)s
   AND (worker = %(worker)s OR seen_at > clock_timestamp() - make_interval(secs => %(seen_within)s::float8))
"""

NAMED_AFTER_TASKS_SQL = """
SELECT name FROM django_pgqueue_schedule WHERE backend = %(backend)s AND fingerprint IS NOT NULL AND name = task_path
"""


class Declarations(NamedTuple):
    """
    What live workers declare: names and fingerprints. *own* is this worker's part, ``None`` until it has one.

    *is_complete* is false if a module with schedules could not be imported here. *renames* has (former, new) names.
    """

    all: set[tuple[str, str]]
    own: dict[str, str] | None
    is_complete: bool
    renames: set[tuple[str, str]]


def declare(
    connection: Connection,
    worker: str,
    definitions: dict[str, dict[str, Any]],
    *,
    is_complete: bool,
    replace: bool = True,
) -> None:
    """Write which schedules the code of *worker* has, by name. Without *replace*, an existing declaration stays."""
    parameters = {
        "worker": worker,
        "definitions": json.dumps(definitions),
        "is_complete": is_complete,
        "replace": replace,
    }
    change(connection, DECLARE_SQL, parameters)


def delete_declaration(connection: Connection, worker: str) -> None:
    """Remove what *worker*, which ends, has declared."""
    change(connection, FORGET_SQL, {"worker": worker})


def read_declarations(connection: Connection, backend: str, worker: str, seen_within: float) -> Declarations:
    """Return what the workers of *backend* declare that were seen in the last *seen_within* seconds, and *worker*."""
    rows = fetch(connection, DECLARED_SQL, {"backend": backend, "worker": worker, "seen_within": seen_within})
    own = [row for row in rows if row[0]]
    return Declarations(
        all={(name, fingerprint) for _, _, name, fingerprint, _ in rows if name},
        own={name: fingerprint for _, _, name, fingerprint, _ in own if name} if own else None,
        is_complete=all(is_complete for _, is_complete, *_ in own),
        renames={(former, name) for _, _, name, _, former_names in rows for former in former_names},
    )


def named_after_tasks(connection: Connection, backend: str) -> list[str]:
    """Return the names of the schedules from code that have the default name, the path of their task."""
    return [name for (name,) in fetch(connection, NAMED_AFTER_TASKS_SQL, {"backend": backend})]
