"""
Messages for other systems: written in the caller's transaction, and passed on to a broker by workers.

A message is a job. So retries, dead letters, order by key, the admin and pruning are those of jobs, and a broker that
is away is an outage of their queue (`db.outages`).

    publishing   `publish` checks a message and enqueues its job
    sending      the task of that job
    broker       the connections of a process to its broker; only this module needs kombu
    consuming    `consume_once`, for the other end
"""
