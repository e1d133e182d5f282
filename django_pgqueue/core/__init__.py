"""
Logic that needs no database: options, parsing, serialization, and the decisions that other layers carry out.

Read `outcomes` first, which says how an attempt can end. Then read `conf` for the backend's options, `task_options` for
a task's, and `keys` and `limits` for concurrency groups.
"""
