"""
Find the jobs of a queryset without reading the other done jobs, of which there may be millions.

The planner doesn't do that by itself. ``status IN (…)`` matches an index only for held and cancelled jobs, for
``ORDER BY id LIMIT …`` it prefers the primary key, and a queue's statistics are often stale. So `analysis` reads what
the filters imply, `strategies` chooses an index, and `reader` lists *candidates* from it: the IDs that the jobs can
have. The queryset's own filters are then applied to the candidates, so a strategy never changes a result.

An action, such as ``filter(task_path=…).cancel()``:

1. `actions.Selection` analyzes the queryset: it names a task, and its jobs may be done. So the strategy is TASK.
2. The reader lists the matching jobs that aren't done, once, and then the task's done jobs as they are needed.
3. Each step reads 1,000 candidates by ID. The action changes those that match, and only counts the done ones. After a
   step with little to change, the database counts a whole slice of them.

The admin first asks `changelist.access_for()`, and reads a list directly if an index finds its jobs. Otherwise it
searches, as for ``?queue=mail``:

1. `lists.scan` analyzes the queryset: it says nothing about status or task. So the strategy is TABLE.
2. It reads slices of the table, newest first, until the list is full or it has got as far as its `Reach`.
3. It returns the IDs, and where a later search can continue. The page then reads its own rows by ID.

For the admin's filters, `creation_times` turns a time into an ID, and `stored_tasks` finds the paths of recent jobs.

These hints guide the planner:

- `analysis.without_status_indexes` hides the status, so that a read by ID uses the primary key.
- `hints.never_by_status` does that for a queryset that others will filter, such as a job's dependencies.
- `hints.by_ids` passes IDs as an array of unknown size, so that they are neither joined nor found by a table scan.
- `hints.through_indexes` names each status by itself and forces a bitmap scan, which combines their indexes.
- `statuses.index_scans` forces a plain index scan, which can stop at a limit.
"""
