from django.db import migrations, models

import django_pgqueue.functions

from ._operations import QueueMigration, RunPostgreSQL, WithShortLock

# The current functions are in django_pgqueue/sql/.
#
# The triggers write a call for whatever changes a lane; see `db.limits.admission`. They run after the change, because a
# trigger that runs before it locks every row once more, also of jobs without a lane. Their conditions are short,
# because PostgreSQL reads them anew for every statement. Where one call of a transaction is enough for many jobs of a
# lane, it writes no other.
FUNCTIONS_SQL = """
CREATE OR REPLACE FUNCTION pgqueue_lane() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off  -- its plans are kept while the table of calls grows
AS $$
DECLARE
    -- A job that gets a key arrives in a lane, and one that loses it leaves, as if it were inserted or deleted.
    before text := CASE WHEN OLD.lane IS NULL THEN 'absent' ELSE OLD.status END;
    after text := CASE WHEN NEW.lane IS NULL THEN 'absent' ELSE NEW.status END;
    moment timestamptz := clock_timestamp();
    jobs int := 'django_pgqueue_job'::regclass::oid::int;
BEGIN
    IF before = after AND (after <> 'blocked' OR (OLD.lane, OLD.available_at, OLD.priority)
                                               = (NEW.lane, NEW.available_at, NEW.priority)) THEN
        RETURN NULL;
    END IF;
    IF before = 'failed' AND OLD.lane_waits THEN  -- somebody has seen to it
        DELETE FROM django_pgqueue_lanecall WHERE lane = OLD.lane AND due_at = 'infinity' AND job_id = OLD.id;
    ELSIF after = 'absent' AND before IN ('done', 'failed', 'cancelled') THEN
        RETURN NULL;
    END IF;

    IF after = 'running' THEN
        IF NEW.lane_rate IS NOT NULL THEN
            INSERT INTO django_pgqueue_lanecall (lane, due_at, is_start)
            VALUES (NEW.lane, NEW.claimed_at + make_interval(secs => NEW.lane_seconds), true);
        END IF;
        RETURN NULL;
    ELSIF after = 'pending' THEN
        -- A blocked job was admitted. In an order a job that is retried keeps its place. Any other stands in line.
        IF before NOT IN ('absent', 'blocked') AND NOT (before = 'running' AND NEW.lane_limit IS NULL) THEN
            UPDATE django_pgqueue_job SET status = 'blocked' WHERE id = NEW.id;  -- this trigger runs again
        ELSIF before = 'running' AND NEW.lane_rate IS NOT NULL THEN
            -- Nobody admits it once more, so it becomes due when the rate allows another start.
            UPDATE django_pgqueue_job
               SET available_at = last.due_at
              FROM (
                SELECT due_at
                  FROM django_pgqueue_lanecall
                 WHERE lane = NEW.lane AND is_start AND due_at > NEW.available_at
                 ORDER BY due_at DESC
                OFFSET NEW.lane_rate - 1
                 LIMIT 1
              ) AS last
             WHERE id = NEW.id;
        ELSIF before = 'blocked' AND OLD.available_at > moment THEN
            -- Somebody starts it before it is due. It may stand before the floor of the lane, and has to be counted.
            INSERT INTO django_pgqueue_lanecall (lane, due_at, rank, job_id)
            VALUES (NEW.lane, moment, NEW.priority * -1, NEW.id);
        END IF;
        RETURN NULL;
    ELSIF before = 'running' AND after IN ('cancelled', 'absent') THEN
        -- Its worker may run the task until the lease ends.
        INSERT INTO django_pgqueue_lanecall (lane, due_at, job_id, claim_version)
        VALUES (OLD.lane, OLD.lease_until, OLD.id, OLD.claim_version);
    ELSIF after = 'failed' AND NEW.lane_waits THEN
        INSERT INTO django_pgqueue_lanecall (lane, due_at, job_id, claim_version)
        VALUES (NEW.lane, 'infinity', NEW.id, NEW.claim_version);
    ELSE
        IF after = 'blocked' THEN
            INSERT INTO django_pgqueue_lanecall (lane, due_at, rank, job_id)
            SELECT NEW.lane, NEW.available_at, NEW.priority * -1, NEW.id
             WHERE NEW.available_at > moment OR NOT EXISTS (
                       SELECT
                         FROM django_pgqueue_lanecall
                        WHERE lane = NEW.lane AND due_at BETWEEN now() AND moment
                          AND (rank, job_id) <= (NEW.priority * -1, NEW.id)
                          AND xmin = pg_current_xact_id()::xid
                   );
        END IF;
        IF before NOT IN ('absent', 'blocked') OR after <> 'blocked' THEN  -- there may be more room
            INSERT INTO django_pgqueue_lanecall (lane, due_at)
            SELECT OLD.lane, moment
             WHERE NOT EXISTS (
                       SELECT
                         FROM django_pgqueue_lanecall
                        WHERE lane = OLD.lane AND due_at BETWEEN now() AND moment
                          AND xmin = pg_current_xact_id()::xid
                   );
        END IF;
    END IF;

    -- As in `db.notifications`. An enqueue notifies by itself, and a worker that looks at the lane in this transaction
    -- says so.
    IF TG_OP <> 'INSERT' AND current_setting('django_pgqueue.looks', true) IS DISTINCT FROM 'on'
       AND NOT (pg_try_advisory_xact_lock_shared(jobs, hashtext(OLD.queue_name) & 63)
                AND pg_try_advisory_xact_lock_shared(jobs, 64)) THEN
        PERFORM pg_notify('django_pgqueue', OLD.queue_name);
    END IF;
    RETURN NULL;
END $$;

-- Ids for jobs that are inserted in another order than that of their calls. Whoever enqueues needs no right on the
-- sequence.
CREATE OR REPLACE FUNCTION pgqueue_job_ids(count int) RETURNS SETOF bigint
LANGUAGE sql SECURITY DEFINER AS $$
    SELECT nextval(pg_get_serial_sequence('django_pgqueue_job', 'id')) FROM generate_series(1, count)
$$;

-- Both functions have the rights of their owner. So they find the tables in their own schema, not in one of a caller's.
DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_lane() SET search_path = %1$s, pg_temp;
         ALTER FUNCTION pgqueue_job_ids(int) SET search_path = %1$s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
"""

TRIGGERS_SQL = """
CREATE TRIGGER pgqueue_lane_insert AFTER INSERT ON django_pgqueue_job FOR EACH ROW
    WHEN (NEW.lane IS NOT NULL) EXECUTE FUNCTION pgqueue_lane();

CREATE TRIGGER pgqueue_lane_delete AFTER DELETE ON django_pgqueue_job FOR EACH ROW
    WHEN (OLD.lane IS NOT NULL) EXECUTE FUNCTION pgqueue_lane();

CREATE TRIGGER pgqueue_lane_update AFTER UPDATE ON django_pgqueue_job FOR EACH ROW
    WHEN (OLD.lane IS NOT NULL OR NEW.lane IS NOT NULL) EXECUTE FUNCTION pgqueue_lane();
"""

DROP_TRIGGERS_SQL = """
DROP TRIGGER pgqueue_lane_insert ON django_pgqueue_job;
DROP TRIGGER pgqueue_lane_delete ON django_pgqueue_job;
DROP TRIGGER pgqueue_lane_update ON django_pgqueue_job;
DROP FUNCTION pgqueue_lane();
DROP FUNCTION pgqueue_job_ids(int);
"""

# Without lanes nothing would ever admit these jobs.
UNBLOCK_SQL = """
UPDATE django_pgqueue_job SET status = 'pending', available_at = GREATEST(available_at, now()) WHERE status = 'blocked'
"""


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0006_discard_job"),
    ]

    operations = [
        migrations.CreateModel(
            name="LaneCall",
            fields=[
                (
                    "id",
                    models.UUIDField(
                        db_default=django_pgqueue.functions.RandomUUID(),
                        primary_key=True,
                        serialize=False,
                        verbose_name="id",
                    ),
                ),
                ("lane", models.CharField(max_length=520, verbose_name="lane")),
                ("due_at", models.DateTimeField(verbose_name="due at")),
                ("is_start", models.BooleanField(db_default=False, verbose_name="start")),
                ("rank", models.IntegerField(db_default=32768, verbose_name="rank")),
                ("job_id", models.BigIntegerField(db_default=0, verbose_name="job")),
                ("claim_version", models.IntegerField(blank=True, null=True, verbose_name="claim version")),
            ],
            options={
                "verbose_name": "call of a lane",
                "verbose_name_plural": "calls of lanes",
                "db_table": "django_pgqueue_lanecall",
                "default_permissions": ("view",),
            },
        ),
        migrations.CreateModel(
            name="LaneFloor",
            fields=[
                ("lane", models.CharField(max_length=520, primary_key=True, serialize=False, verbose_name="lane")),
                ("rank", models.IntegerField(verbose_name="rank")),
                ("job_id", models.BigIntegerField(verbose_name="job")),
            ],
            options={
                "verbose_name": "floor of a lane",
                "verbose_name_plural": "floors of lanes",
                "db_table": "django_pgqueue_lanefloor",
                "default_permissions": ("view",),
            },
        ),
        migrations.AddIndex(
            model_name="lanecall",
            index=models.Index(fields=["due_at"], name="pgqueue_lanecall_due"),
        ),
        migrations.AddIndex(
            model_name="lanecall",
            index=models.Index(fields=["lane", "due_at"], name="pgqueue_lanecall_lane"),
        ),
        migrations.AddIndex(
            model_name="lanecall",
            index=models.Index(
                condition=models.Q(("is_start", True), ("claim_version__isnull", False), _connector="OR"),
                fields=["lane", "due_at"],
                name="pgqueue_lanecall_counted",
            ),
        ),
        migrations.AlterModelOptions(
            name="job",
            options={
                "default_permissions": ("view",),
                "permissions": [
                    ("requeue_job", "Can requeue job"),
                    ("cancel_job", "Can cancel job"),
                    ("hold_job", "Can hold job"),
                    ("start_job", "Can start blocked job anyway"),
                    ("discard_job", "Can discard job"),
                ],
                "verbose_name": "job",
                "verbose_name_plural": "jobs",
            },
        ),
        WithShortLock(
            ["schedule", "job"],
            migrations.AddField(
                model_name="schedule",
                name="keys",
                field=models.JSONField(blank=True, editable=False, null=True, verbose_name="keys"),
            ),
            migrations.AddField(
                model_name="job",
                name="lane",
                field=models.CharField(blank=True, max_length=520, null=True, verbose_name="lane"),
            ),
            migrations.AddField(
                model_name="job",
                name="lane_limit",
                field=models.SmallIntegerField(blank=True, null=True, verbose_name="limit of the lane"),
            ),
            migrations.AddField(
                model_name="job",
                name="lane_rate",
                field=models.IntegerField(blank=True, null=True, verbose_name="starts in a period"),
            ),
            migrations.AddField(
                model_name="job",
                name="lane_seconds",
                field=models.FloatField(blank=True, null=True, verbose_name="period in seconds"),
            ),
            migrations.AddField(
                model_name="job",
                name="lane_waits",
                field=models.BooleanField(blank=True, null=True, verbose_name="keeps its lane when it fails"),
            ),
            RunPostgreSQL([FUNCTIONS_SQL, TRIGGERS_SQL], [DROP_TRIGGERS_SQL, UNBLOCK_SQL]),
        ),
    ]
