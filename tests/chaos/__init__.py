"""
Run jobs under random faults for a few minutes, then verify that the delivery guarantees held.

    python -m tests.chaos --minutes 1 [--json] [--seed 7]

The run starts a private PostgreSQL server, several workers, and producers that roll back some of their transactions.
Tasks record each execution on a separate connection that only a server restart affects, so the record is independent of
the job's row. When time is up, the faults stop and the workers drain the queue.

The exit code is 0 only if:

- no job was lost or left unfinished,
- no job started before its dependencies had finished,
- no blocked job missed its admission check (see tests.support.workers.liveness),
- no handler or job from SQL exceeded its task's max_running or rate_limit,
- no rolled-back job had an effect,
- no claim ran twice and no exactly-once effect was repeated, and
- no worker exited unexpectedly or failed to stop.

A seed reproduces the random choices, but not the timing between processes. With ``--json``, the last line of output is
a JSON object. Without it, the run logs each fault and prints a table at the end.
"""
