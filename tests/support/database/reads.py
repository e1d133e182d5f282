"""
Count what a call reads from the queue's tables on the default connection, including its functions and triggers.

No other session may use the tables meanwhile.
"""

from tests.support.helpers import run_sql

# The second term has what this session hasn't reported yet.
TOTAL_SQL = """
SELECT sum(pg_stat_get_{0}(oid) + pg_stat_get_xact_{0}(oid))::bigint
  FROM pg_class
 WHERE relname ~ 'pgqueue' AND relkind IN ('r', 'i')
"""


def rows_read_by(call):
    """Count the rows of sequential scans, and the entries of index scans."""
    return _increase("tuples_returned", call)


def pages_read_by(call):
    """Unlike the rows, this shows a scan of an index that returns nothing."""
    return _increase("blocks_fetched", call)


def _increase(statistic, call):
    before = _total(statistic)
    call()
    return _total(statistic) - before


def _total(statistic):
    run_sql("SELECT pg_stat_clear_snapshot()")
    return run_sql(TOTAL_SQL.format(statistic))[0][0]
