"""
A replacement for Django's flush command, which runs after each transactional test. It is about ten times faster.

It truncates only tables that have been written to, and keeps the content types and permissions created by `migrate`.
"""

from typing import Any

from django.core.management.commands import flush
from django.db import connections

USED_SQL = """
SELECT string_agg(oid::regclass::text, ', ')
  FROM pg_class
 WHERE relkind = 'r'
   AND relnamespace = current_schema()::regnamespace
   AND relname NOT IN ('django_migrations', 'django_content_type', 'auth_permission')
   AND pg_relation_size(oid) > 0
"""


class Command(flush.Command):
    def handle(self, **options: Any) -> None:
        with connections[options["database"]].cursor() as cursor:
            cursor.execute(USED_SQL)
            [(tables,)] = cursor.fetchall()
            if tables is not None:
                cursor.execute(f"TRUNCATE {tables} CASCADE")
