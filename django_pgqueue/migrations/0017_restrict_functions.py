from django.db import migrations

from ._operations import RunPostgreSQL

# PostgreSQL checks this privilege when a trigger is created, not when it fires.
REVOKE_SQL = "REVOKE EXECUTE ON FUNCTION pgqueue_lane() FROM PUBLIC"
GRANT_SQL = "GRANT EXECUTE ON FUNCTION pgqueue_lane() TO PUBLIC"

# INSERT on the table has always been enough to enqueue, also for roles that are created later. So this function checks
# that privilege itself instead of needing a GRANT. Inside it, current_user is its owner.
CHECKED_IDS_SQL = """
CREATE OR REPLACE FUNCTION pgqueue_job_ids(count int) RETURNS SETOF bigint
LANGUAGE plpgsql SECURITY DEFINER AS $$
DECLARE
    caller name := COALESCE(NULLIF(current_setting('role'), 'none'), session_user);
BEGIN
    IF NOT has_any_column_privilege(caller, 'django_pgqueue_job', 'INSERT') THEN
        RAISE insufficient_privilege USING MESSAGE = 'permission denied for table django_pgqueue_job';
    END IF;
    RETURN QUERY SELECT nextval(pg_get_serial_sequence('django_pgqueue_job', 'id')) FROM generate_series(1, count);
END $$
"""

UNCHECKED_IDS_SQL = """
CREATE OR REPLACE FUNCTION pgqueue_job_ids(count int) RETURNS SETOF bigint
LANGUAGE sql SECURITY DEFINER AS $$
    SELECT nextval(pg_get_serial_sequence('django_pgqueue_job', 'id')) FROM generate_series(1, count)
$$
"""

# Replacing a function drops its settings.
SEARCH_PATH_SQL = """
DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_job_ids(int) SET search_path = %s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$
"""


class Migration(migrations.Migration):
    dependencies = [
        ("django_pgqueue", "0016_totals"),
    ]

    operations = [
        RunPostgreSQL([REVOKE_SQL, CHECKED_IDS_SQL, SEARCH_PATH_SQL], [GRANT_SQL, UNCHECKED_IDS_SQL, SEARCH_PATH_SQL]),
    ]
