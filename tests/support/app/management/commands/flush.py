"""
A replacement for Django's flush command, which runs after each transactional test. It is many times faster.

It empties only tables that have been written to, and keeps the content types and permissions created by `migrate`.
"""

from typing import Any

from django.core.management.commands import flush
from django.db import connections

# TRUNCATE creates new files for a table and each index, and invalidates the session's caches. That takes longer than
# most tests, so small tables are emptied with DELETE. Only a superuser can keep that from firing triggers.
USED_SQL = """
SELECT oid::regclass::text, pg_relation_size(oid) <= 4 * 8192 AND current_setting('is_superuser')::bool
  FROM pg_class
 WHERE relkind = 'r'
   AND relnamespace = current_schema()::regnamespace
   AND relname NOT IN ('django_migrations', 'django_content_type', 'auth_permission')
   AND pg_relation_size(oid) > 0
"""


class Command(flush.Command):
    def handle(self, **options: Any) -> None:
        with connections[options["database"]].cursor() as cursor:
            cursor.execute("RESET lock_timeout")  # A test may have set one, and autovacuum yields only after a second.
            cursor.execute(USED_SQL)
            tables = cursor.fetchall()
            if large := [table for table, is_small in tables if not is_small]:
                cursor.execute(f"TRUNCATE {', '.join(large)} CASCADE")
            if small := [table for table, is_small in tables if is_small]:
                # Like TRUNCATE, the lock waits for transactions whose rows aren't visible yet.
                statements = ["SET LOCAL session_replication_role = replica", f"LOCK {', '.join(small)}"]
                cursor.execute("; ".join([*statements, *(f"DELETE FROM {table}" for table in small)]))
