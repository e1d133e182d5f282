"""
Make one small change at a time to the package's SQL and Python, and list those with which the tests still pass.

The subpackage `python` mutates Python, and the modules here mutate SQL.

Coverage can't see inside a statement. `guards` finds the conditions and locks, and marks them with SQL comments in a
copy of the source. `switch` removes one marked guard on its way to the server, which makes a *mutant* without importing
or migrating again. `runner` is the pytest plugin that runs the tests against each mutant. ``exceptions.txt`` explains
the mutants that behave like the original.

A guard is a condition, a lock, or an argument of GREATEST or LEAST. Its tests are those that `subjects` lists for the
file. Invalid SQL and failures that don't repeat don't count as caught.
"""
