"""
The SQL behind ``depends_on``.

Read `checks` first: it decides when a waiting job is released or cancelled. `enqueue` records the dependencies of new
jobs, and `reports` reads them for display. The triggers that request checks are in ``sql/dependencies_1.sql``.
"""
