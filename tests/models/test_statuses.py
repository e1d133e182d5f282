"""The states by which operators select jobs."""

import re

from django_pgqueue import sql


def test_the_query_for_ready_jobs_is_cut_from_the_current_definition():
    """`ready_ids` reads this file by name. If another replaces its function, the lists would differ from the counts."""
    defining = [name for name in sql.CURRENT if re.search(r"CREATE.* FUNCTION pgqueue_blocked_jobs\(", sql.read(name))]

    assert defining[-1] == "blocked_jobs_1", "Update models.statuses._ready_sql()."
