"""Offers, by which queues that share a limit show that they have a free slot. See `admission`."""

from collections.abc import Iterable, Sequence
from typing import Any

from django_pgqueue.core.limits import OFFER_SECONDS
from django_pgqueue.db.base import Connection, change, fetch
from django_pgqueue.db.notifications import notify_queues_sql

# A worker accepts no younger offer. Otherwise it would accept the same one over and over while another queue has time.
ACCEPT_AFTER_SECONDS = OFFER_SECONDS / 2

MAKE_SQL = f"""
WITH made AS (
    INSERT INTO django_pgqueue_laneoffer (lane, queue_name, priority, made_at)
    SELECT *, clock_timestamp() FROM unnest(%(lanes)s::text[], %(queue_names)s::text[], %(priorities)s::smallint[])
    RETURNING queue_name, made_at AS available_at
)
{notify_queues_sql("made")}
"""

# The time of the oldest offer in each queue that the caller serves. It skips from queue to queue, because the offers of
# a paused queue stay.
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

EXPIRE_SQL = f"""
UPDATE django_pgqueue_laneoffer SET made_at = made_at - interval '{OFFER_SECONDS} s'
"""


def make(connection: Connection, offers: Sequence[tuple[str, str, int]]) -> None:
    """Write *offers*, each a lane, a queue and a priority, and notify the workers of these queues."""
    lanes, queue_names, priorities = map(list, zip(*offers, strict=True))
    fetch(connection, MAKE_SQL, {"lanes": lanes, "queue_names": queue_names, "priorities": priorities})


def accept(
    connection: Connection,
    limit: int,
    queue_names: Iterable[str] | None = None,
    excluded: Iterable[str] = (),
    older_than: float = ACCEPT_AFTER_SECONDS,
) -> int:
    """
    Replace up to *limit* offers with checks of their lanes, and return how many.

    They are those of *queue_names*, or without these of all queues but the *excluded*.
    """
    return change(connection, ACCEPT_SQL, {**served(queue_names, excluded), "limit": limit, "older_than": older_than})


def served(queue_names: Iterable[str] | None, excluded: Iterable[str]) -> dict[str, Any]:
    """Return the parameters of OLDEST_OFFERS_SQL."""
    return {"queues": list(excluded if queue_names is None else queue_names), "are_served": queue_names is not None}


def expire(connection: Connection) -> bool:
    """Let all offers count as unanswered, for tests. Return whether there are any."""
    return change(connection, EXPIRE_SQL, {}) > 0
