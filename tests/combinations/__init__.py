"""
Test that a job has the same guarantees, however it was created.

The table has a row for each way to create a job (`ways`), and a column for each thing that must hold (`columns`). A
cell passes, or `table` lists it as refused or as a documented exception.

`test_table` starts this package as a program, which is the web process of a project with tenants and Celery. It starts
two workers, and checks several cells at a time. Each cell has its own task (`tasks`), which it controls and observes
through files (`journal`). To check only some cells, set COMBINATIONS to a regular expression for their names:

    COMBINATIONS=handler-rate_limit .venv/bin/python -m pytest -m '' tests/combinations

With REUSE_CONNECTIONS=persistent, the workers use that value. It excludes tenants, so their column is left out.
"""
