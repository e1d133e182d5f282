"""
Remove each guard in the queue's SQL once, and list those without which the fast tests still pass.

Coverage can't see inside a statement. `guards` finds the conditions and locks, and marks them with SQL comments in a
copy of the source. `switch` removes one marked guard on its way to the server, which makes a *mutant* without importing
or migrating again. `runner` is the pytest plugin that runs the tests against each mutant. ``exceptions.txt`` explains
the mutants that behave like the original.
"""
