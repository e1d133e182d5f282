"""
Make one small change at a time to the package's Python, and list those with which the tests still pass.

`changes` finds the mutants and writes all of them into one copy of the source, each behind a call of `switch`. An
environment variable selects one, so it also applies to the workers that a test starts. `runner` chooses the tests for
each mutant, and `process` runs them.

A mutant removes a statement, a keyword argument, a member of a collection, an operand of ``and`` or ``or``, or a call
such as ``filter()``. Or it makes a condition constant, or turns ``<`` into ``<=``. Messages are left alone. It gets the
likeliest tests for ``--seconds``, and ``--system PATH`` adds system tests.

The first run records what each fast test reaches, and later runs add only new and changed tests. Delete ``.mutants/``
after large changes.

A survivor may still be caught by a test that was not tried, or by one that starts a project in another directory, which
imports the installed package. The database is migrated without mutants, so those in permissions and constraints
survive. Mutants share a process, whose caches can hide one, so try a survivor again on its own.
"""
