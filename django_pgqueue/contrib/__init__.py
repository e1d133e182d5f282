"""
Optional apps: `celery` and `mail`.

From the core, they import `core.names` and the names that the reference or docs/internals/task-sources.md documents.
They also use the job table in their own SQL, and the core's operations in their migrations, so they can't be released
separately.
"""
