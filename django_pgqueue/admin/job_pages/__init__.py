"""
The pages that `admin.jobs` offers besides the list.

- One job: `job_page`.
- Dead letters by cause: `dead_letters`.
- Tasks: `task_stats`, `paused_tasks`.
- Concurrency groups: `groups`, `overrides`, `quotas`.
"""
