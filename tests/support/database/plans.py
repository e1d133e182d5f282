"""Explain statements on copies of the tables that hold many rows."""

import json

from tests.support.helpers import sql

SORTS = {"Sort", "Incremental Sort"}

COPY_SQL = """
DROP SCHEMA IF EXISTS plans CASCADE;
CREATE SCHEMA plans;
CREATE UNLOGGED TABLE plans.django_pgqueue_job (
    LIKE django_pgqueue_job INCLUDING ALL EXCLUDING INDEXES
) WITH (autovacuum_enabled = off);
CREATE UNLOGGED TABLE plans.django_pgqueue_jobattempt (
    LIKE django_pgqueue_jobattempt INCLUDING ALL EXCLUDING INDEXES
) WITH (autovacuum_enabled = off);
CREATE UNLOGGED TABLE plans.django_pgqueue_effect (LIKE django_pgqueue_effect INCLUDING ALL);
CREATE UNLOGGED TABLE plans.django_pgqueue_schedule (LIKE django_pgqueue_schedule INCLUDING ALL);
CREATE UNLOGGED TABLE plans.django_pgqueue_jobdependency (LIKE django_pgqueue_jobdependency INCLUDING ALL);
CREATE UNLOGGED TABLE plans.django_pgqueue_lanecall (LIKE django_pgqueue_lanecall INCLUDING ALL);
CREATE UNLOGGED TABLE plans.django_pgqueue_lanefloor (LIKE django_pgqueue_lanefloor INCLUDING ALL);
CREATE UNLOGGED TABLE plans.django_pgqueue_laneoffer (LIKE django_pgqueue_laneoffer INCLUDING ALL);
CREATE UNLOGGED TABLE plans.django_pgqueue_deferredcall (LIKE django_pgqueue_deferredcall INCLUDING ALL);
CREATE FUNCTION plans.pgqueue_job_ids(int) RETURNS SETOF bigint LANGUAGE sql AS 'SELECT 1';
CREATE FUNCTION plans.pgqueue_jobs_with_dependents(bigint[], text[]) RETURNS bigint[] LANGUAGE sql
    AS 'SELECT ARRAY[0::bigint]';
"""

INDEXES_SQL = """
SELECT replace(pg_get_indexdef(indexrelid), ' ON public.', ' ON plans.')
  FROM pg_index
 WHERE indrelid IN ('django_pgqueue_job'::regclass, 'django_pgqueue_jobattempt'::regclass)
"""

FILL_SQL = """
INSERT INTO django_pgqueue_job (
    backend, queue_name, task_path, args, kwargs, status, priority, created_at, available_at, attempts, max_attempts,
    claim_version, claimed_by, claimed_at, lease_until, started_at, finished_at
)
SELECT 'default', 'queue ' || n %% 3, 'shop.tasks.send_receipt', '[1]', '{}', %(status)s, n %% 2,
       now() - interval '9 days', now() - interval '9 days' + n * interval '1 ms' + %(wait)s * interval '1 day',
       running, 5, running, 'host:1:a/1', now(),
       CASE WHEN running = 1 THEN now() + (n %% 2 - 0.5) * interval '1 hour' END,
       now(), CASE WHEN %(status)s IN ('done', 'failed') THEN now() - interval '8 days' END
  FROM generate_series(1, %(count)s::int) AS n,
       LATERAL (SELECT (%(status)s = 'running')::int AS running) AS state
"""


def fill(connection, status, count, wait=0):
    sql(connection, FILL_SQL, {"status": status, "count": count, "wait": wait})


EXPLAIN = "EXPLAIN (ANALYZE, BUFFERS, COSTS OFF, TIMING OFF, SUMMARY OFF, FORMAT JSON) "


class Plan:
    def __init__(self, explained):
        self.top = explained[0]["Plan"]
        self.nodes = list(_walk(self.top))

    def __repr__(self):
        return json.dumps(self.top, indent=1)

    @property
    def types(self):
        return {node["Node Type"] for node in self.nodes}

    @property
    def sorts_jobs(self):
        """Whether rows of the table are sorted. Names of queues to notify, gathered from a CTE, may be."""
        sorts = [node for node in self.nodes if node["Node Type"] in SORTS]
        return any(below.get("Relation Name") == "django_pgqueue_job" for sort in sorts for below in _walk(sort))

    @property
    def buffers(self):
        return self.top["Shared Hit Blocks"] + self.top["Shared Read Blocks"]

    def scans_of(self, relation):
        """How the relation is read: pairs of the kind of scan and its index."""
        return {
            (node["Node Type"], node.get("Index Name"))
            for node in self.nodes
            if node.get("Relation Name") == relation and "Scan" in node["Node Type"]
        }


def _walk(node):
    yield node
    for child in node.get("Plans", ()):
        yield from _walk(child)


def copy_tables(connection):
    """Create empty copies of the tables and put them first in this session's search_path."""
    sql(connection, "SET statement_timeout = 0")
    sql(connection, COPY_SQL)
    for (index,) in sql(connection, INDEXES_SQL):
        sql(connection, index)
    sql(connection, "SET search_path = plans")
