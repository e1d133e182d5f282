"""
The SQL of the queue. Each statement is a constant beside the function that runs it: a connection in, rows out.

A connection is anything with a DB-API ``cursor()`` of psycopg 3: Django's wrapper, in the caller's transaction, or a
worker's own. The functions begin and end no transaction; `managers` and the worker do. Names of tables are unqualified,
so ``search_path`` decides the schema.

    enqueue             insert jobs
    bell                notify workers, but only those that sleep
    sweep, claim        find jobs that are due, and claim them
    settle, leases      end claims, renew them, and take back those whose worker has gone
    attempts            record the attempts that did not succeed
    people              hold, unhold, cancel, requeue, discard
    schedules           which schedules there are, and the jobs that they make
    paused_queues       which queues people have paused
    upkeep, health      prune, report workers, and answer monitoring
    careful             write the other rows when the database refuses some
    database            what they all share

Two rules hold throughout.

Whatever ends or renews a claim checks in the same statement that the claim still holds: see `fence`.

A statement for many rows passes over those that others have locked (SKIP LOCKED), or locks them in the order of their
ids. Otherwise two of them could wait for each other.

To try a statement in psql, print it with its values: ``psycopg.ClientCursor(connection).mogrify(CLAIM_SQL, {...})``.
"""
