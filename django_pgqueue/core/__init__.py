"""
Logic that needs no database: options, parsing, serialization, and the decisions that other layers carry out.

Read `outcomes` first, which says how an attempt can end. Then read `conf` for the backend's options, `task_options` for
a task's, and `keys` and `limits` for concurrency groups.

- Options: `conf`, `task_options`, `parsing`, `bounds`, `broker_url`, `backends`, `other_backends`, `queues`.
- Arguments: `serialization`, `typed_values`, `annotations`, `decorators`, `edits`, `masking`, `secret_copies`.
- Attempts: `outcomes`, `states`, `backoff`, `context`, `stop_requests`, `job_result`, `history`, `counters`.
- Errors: `errors`, `hints`, `locations`.
- Concurrency groups: `keys`, `limits`, `overrides`.
- Time and schedules: `clock`, `times`, `cron`, `scheduled_calls`.
- Text: `text`, `formatting`.
- The process: `system`, `loggers`, `web_modules`.

These modules keep their paths, which the fingerprints of errors contain.
"""
