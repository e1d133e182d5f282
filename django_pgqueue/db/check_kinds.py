"""
Tell apart the seven kinds of row in ``django_pgqueue_lanecall``.

Every row asks for an admission check at its *due_at*. Some also carry state until then.

    A start under a rate limit                     IS_START
    Capacity of a cancelled or deleted job         KEEPS_CAPACITY and ENDS_WITH_LEASE
    A stopped order                                STOPS_ORDER
    An override                                    IS_OVERRIDE
    A deferred call                                *lane* starts with DEFERRED_PREFIX
    A request to run dependency checks             *lane* is DEPENDENCIES_GROUP
    A change to a group                            any other row

The triggers in ``sql/`` and the partial indexes of `LaneCall` spell out the same values, so these can't change without
a migration. "Kinds of checks" in docs/internals/admission.md says who writes and reads each kind.
"""

from django_pgqueue.core.limits import FAR_FUTURE

# A rate-limited job was claimed. The row is due one period later.
IS_START = "is_start"

# Whether a check holds a place in its group until it is due. This is true for both of the next two kinds.
KEEPS_CAPACITY = "claim_version IS NOT NULL"

# The job was cancelled or deleted while it ran, and its lease has yet to end. The upper bound excludes a stopped order.
ENDS_WITH_LEASE = "due_at BETWEEN clock_timestamp() + interval '1 us' AND clock_timestamp() + interval '1000 years'"

# The job has an order key, and has failed with on_failure="wait" or is held for an effect. The row is never due.
STOPS_ORDER = f"{KEEPS_CAPACITY} AND due_at > '{FAR_FUTURE}'"

# Whether a check is an override that hasn't ended. The sum keeps the planner off the indexes of all checks.
IS_OVERRIDE = "override IS NOT NULL AND due_at + interval '0' > clock_timestamp()"

# These replace the name of a concurrency group in *lane*.
DEFERRED_PREFIX = "deferred:"  # followed by the call's id
DEPENDENCIES_GROUP = "dependencies"
