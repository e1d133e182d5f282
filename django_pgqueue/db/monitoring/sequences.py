"""Find a sequence that is behind the values it has provided, as after a restore, and say how to advance it."""

from django_pgqueue.db.base import Connection, fetch
from django_pgqueue.db.ddl.schema import JOB_TABLE

from .call_shapes import LIVE_JOBS_SAMPLE, SAMPLE_LIMIT

# The jobs' sequence also provides positions in an order and the ids of deferred calls, and a group's cursor can outlive
# its job, as can an effect and a schedule's link to its last job. Each of these can be above the largest id.
JOB_SEQUENCE_COLUMNS = (
    (JOB_TABLE, "lane_place"),
    ("django_pgqueue_deferredcall", "job_id"),
    ("django_pgqueue_lanefloor", "job_id"),
    ("django_pgqueue_effect", "job_id"),
    ("django_pgqueue_scheduleprogress", "last_job_id"),
)

# Workers need no privilege on sequences. Without one, the position of the jobs' sequence is found by taking an id.
SEQUENCE_SQL = """
SELECT name, CASE WHEN has_sequence_privilege(name, 'SELECT, USAGE') THEN COALESCE(pg_sequence_last_value(name), 0)
                  WHEN %(table)s = 'django_pgqueue_job' AND has_table_privilege('django_pgqueue_job', 'INSERT')
                       AND NOT current_setting('transaction_read_only')::bool THEN (SELECT pgqueue_job_ids(1)) - 1 END
  FROM pg_get_serial_sequence(%(table)s, 'id') AS name
"""


def lagging_sequence(connection: Connection, table: str) -> str | None:
    """Return the sequence of the ids of *table*, if it is known to be behind a value that came from it."""
    # Read the values first, because they and the sequence keep growing.
    largest = max(_largest(connection, *column) for column in _sequence_columns(table))
    if not largest:
        return None
    [(name, position)] = fetch(connection, SEQUENCE_SQL, {"table": table})
    return name if position is not None and position < largest else None


def advance_sequence_sql(sequence: str, table: str) -> str:
    """Return a statement that repairs the lagging *sequence* of *table*. It never sets the sequence back."""
    largest = ", ".join(f"(SELECT max({column}) FROM {source})" for source, column in _sequence_columns(table))
    return f"SELECT setval('{sequence}', GREATEST(nextval('{sequence}'), {largest}))"


def _sequence_columns(table: str) -> list[tuple[str, str]]:
    return [(table, "id"), *(JOB_SEQUENCE_COLUMNS if table == JOB_TABLE else ())]


# No index has all positions, so only a sample is read.
LAST_POSITION_SQL = f"""
SELECT max(lane_place) FROM ({LIVE_JOBS_SAMPLE.format(columns="lane_place")}) AS job
"""


def _largest(connection: Connection, table: str, column: str) -> int:
    """Return the largest value of *column*, or 0 if there is none or the role may not read it."""
    if not fetch(connection, "SELECT has_table_privilege(%(table)s, 'SELECT')", {"table": table})[0][0]:
        return 0
    sql = LAST_POSITION_SQL if column == "lane_place" else f"SELECT max({column}) FROM {table}"
    return fetch(connection, sql, {"limit": SAMPLE_LIMIT})[0][0] or 0
