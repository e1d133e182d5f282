"""
The SQL behind ordering, concurrency limits and rate limits. `core.limits` makes the decisions.

Read `admission` first: it locks a concurrency group, reads its `state`, and admits the jobs that fit. The other modules
handle special cases:

    offers        several queues share one limit
    overrides     an operator replaces a group's limits
    refunds       a claim ends without using the start or the capacity that it was given
    updates       a deploy changes the limits of jobs that are already enqueued
    repair        jobs stay blocked because the triggers were bypassed
    blocked_jobs  the admin and the health check explain why a job is waiting

In the schema, a concurrency group is a ``lane``, an admission check is a ``lanecall``, and a scan cursor is a
``lanefloor``. `db.check_kinds` names the kinds of admission check.
"""
