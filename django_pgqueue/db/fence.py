"""
The fence: the condition by which a statement checks, under the row's lock, that a claim still holds.

A job's id and claim version identify a claim only while the database never goes back in time. After an asynchronous
failover or a restore, both are issued again. So a claim also has a *token*, a hash of who claimed the job and when.
Every claim writes these two columns, also in earlier releases.

The fence compares strings. With ``status = 'running'`` instead, the planner chose the index of running jobs, or a join,
and the statement took eight times as long.
"""

from collections.abc import Iterable

from django_pgqueue.core.outcomes import Claim

# EXTRACT returns a numeric, whose text does not depend on the settings of the session.
TOKEN = "hashtextextended(claimed_by || ' ' || EXTRACT(EPOCH FROM claimed_at)::text, 0)"

_STATE = "id::text || ':' || claim_version || ':' || status"

# The second form matches claims that have no token; see `Claim`.
FENCE = f"(({_STATE} || ':' || {TOKEN}) = ANY(%(fences)s::text[]) OR ({_STATE}) = ANY(%(fences)s::text[]))"
FENCE_OF_ONE = f"%(fence)s::text IN ({_STATE} || ':' || {TOKEN}, {_STATE})"


def fences(claims: Iterable[Claim]) -> list[str]:
    """Return for each of *claims* the string that the fence builds from its row while the claim holds."""
    return [
        f"{claim.job_id}:{claim.version}:running" + ("" if claim.token is None else f":{claim.token}")
        for claim in claims
    ]
