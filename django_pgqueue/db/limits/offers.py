"""
Share one limit fairly between several queues.

A job that is admitted to a paused, unserved or saturated queue would use up the limit without running. When queues
compete for a limit, each therefore gets an *offer*, which a worker accepts when it has a free slot for that queue. A
queue that leaves its offer unanswered loses precedence; see `core.limits`.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from django_pgqueue.core.limits import OFFER_SECONDS
from django_pgqueue.db.base import Connection, change, fetch
from django_pgqueue.db.notifications import notify_queues_sql

# The minimum age of an offer that a worker accepts. Without it, one queue's worker would accept offer after offer while
# it waits for another queue's to expire.
ACCEPT_AFTER_SECONDS = OFFER_SECONDS / 2

MAKE_SQL = f"""
WITH made AS (
    INSERT INTO django_pgqueue_laneoffer (lane, queue_name, priority, made_at)
    SELECT *, clock_timestamp() FROM unnest(%(groups)s::text[], %(queue_names)s::text[], %(priorities)s::smallint[])
    RETURNING queue_name, made_at AS available_at
)
{notify_queues_sql("made")}
"""


def make(connection: Connection, offers: Sequence[tuple[str, str, int]]) -> None:
    """Insert *offers*, given as (group, queue, priority), and notify the workers of these queues."""
    groups, queue_names, priorities = map(list, zip(*offers, strict=True))
    fetch(connection, MAKE_SQL, {"groups": groups, "queue_names": queue_names, "priorities": priorities})


# The oldest offer of each queue that the caller serves. A paused queue accumulates offers, so the recursion reads only
# one index entry per queue.
OLDEST_OFFERS_SQL = """
WITH RECURSIVE oldest AS (
    (SELECT queue_name, made_at FROM django_pgqueue_laneoffer ORDER BY queue_name, made_at LIMIT 1)
    UNION ALL
    SELECT following.*
      FROM oldest
     CROSS JOIN LATERAL (
            SELECT queue_name, made_at
              FROM django_pgqueue_laneoffer
             WHERE queue_name > oldest.queue_name
             ORDER BY queue_name, made_at
             LIMIT 1
         ) AS following
)
SELECT * FROM oldest WHERE (queue_name = ANY((SELECT %(queues)s::text[])::text[])) = (SELECT %(are_served)s::bool)
"""

ACCEPT_SQL = f"""
WITH accepted AS (
    DELETE FROM django_pgqueue_laneoffer
     WHERE id = ANY(ARRAY(
            SELECT offer.id
              FROM ({OLDEST_OFFERS_SQL}) AS served
             CROSS JOIN LATERAL (
                    SELECT id, made_at
                      FROM django_pgqueue_laneoffer
                     WHERE queue_name = served.queue_name
                       AND made_at <= (SELECT clock_timestamp() - make_interval(secs => %(older_than)s::float8))
                     ORDER BY made_at
                     LIMIT %(limit)s
                       FOR UPDATE SKIP LOCKED
                 ) AS offer
             ORDER BY offer.made_at
             LIMIT %(limit)s
           ))
    RETURNING lane
)
INSERT INTO django_pgqueue_lanecall (lane, due_at) SELECT lane, clock_timestamp() FROM accepted
"""


def accept(
    connection: Connection,
    limit: int,
    queue_names: Iterable[str] | None = None,
    excluded: Iterable[str] = (),
    older_than: float = ACCEPT_AFTER_SECONDS,
) -> int:
    """
    Replace up to *limit* offers with admission checks for their groups, and return how many.

    Accept offers to *queue_names* or, if that is ``None``, to all queues except the *excluded* ones.
    """
    return change(connection, ACCEPT_SQL, {**served(queue_names, excluded), "limit": limit, "older_than": older_than})


def served(queue_names: Iterable[str] | None, excluded: Iterable[str]) -> dict[str, Any]:
    """Return the parameters of OLDEST_OFFERS_SQL."""
    return {"queues": list(excluded if queue_names is None else queue_names), "are_served": queue_names is not None}


EXPIRE_SQL = f"""
UPDATE django_pgqueue_laneoffer SET made_at = made_at - interval '{OFFER_SECONDS} s'
"""


def expire(connection: Connection) -> bool:
    """Age all offers so that they count as unanswered, for tests. Return whether there were any."""
    return change(connection, EXPIRE_SQL, {}) > 0
