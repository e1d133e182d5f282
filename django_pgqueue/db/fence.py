"""
The fence: the condition that checks, under the row lock, that a claim is still valid.

A job id and claim version identify a claim only as long as the database never loses commits. After an asynchronous
failover or a restore, both are issued again. A claim therefore also has a *token*, a hash of ``claimed_by`` and
``claimed_at``. Every release writes these two columns when it claims a job.

The fence compares strings. With a separate ``status = 'running'`` condition, the planner chooses the index of running
jobs or a join, and the statement takes eight times as long.
"""

from collections.abc import Iterable

from django_pgqueue.core.outcomes import Claim

# EXTRACT returns a numeric, whose text form does not depend on session settings.
TOKEN = "hashtextextended(claimed_by || ' ' || EXTRACT(EPOCH FROM claimed_at)::text, 0)"

_STATE = "id::text || ':' || claim_version || ':' || status"

# The second form matches claims that have no token; see `Claim`. COALESCE keeps the planner from estimating the
# selectivity of each element.
FENCE = f"""COALESCE(
           ({_STATE} || ':' || {TOKEN}) = ANY(%(fences)s::text[]) OR ({_STATE}) = ANY(%(fences)s::text[]), false
       )"""
FENCE_OF_ONE = f"%(fence)s::text IN ({_STATE} || ':' || {TOKEN}, {_STATE})"


def fences(claims: Iterable[Claim]) -> list[str]:
    """Return, for each of *claims*, the string that the fence computes from its row while the claim is valid."""
    return [
        f"{claim.job_id}:{claim.version}:running" + ("" if claim.token is None else f":{claim.token}")
        for claim in claims
    ]
