"""Find out whether a table can be read, where its lack must not be an error."""

from django.db import connections

CAN_READ_SQL = "SELECT has_table_privilege(to_regclass(%(table)s), 'SELECT')"


def can_read(database: str, table: str) -> bool:
    """The table may not have been created yet, and a role may only enqueue, or only read jobs."""
    if connections[database].vendor != "postgresql":
        return False
    with connections[database].cursor() as cursor:
        cursor.execute(CAN_READ_SQL, {"table": table})
        return cursor.fetchone() == (True,)
