"""
The supervisor's recurring database work: renewing leases, recovering, scheduling, expiring and pruning jobs.

Read `loop` first. It runs the other modules' steps in turn on one thread, as `routines`.
"""
