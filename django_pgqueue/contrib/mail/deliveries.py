"""
The two statements that every message's job runs on its `Delivery`.

They are SQL because the slot sends nothing meanwhile. The ORM takes longer to build the query than PostgreSQL to run
it, and would add a BEGIN and a COMMIT to the deletion.
"""

import json
from typing import NamedTuple

from django.db import connections

from django_pgqueue import sources

# As a refusal, this marks a message that is kept after it was sent. A worker that doesn't know the mark reports it as a
# dead letter, and so doesn't send the message again either.
ALREADY_SENT = "The message has already been sent."


class StoredDelivery(NamedTuple):
    """The fields of a `Delivery`, and the *data* of its message."""

    message_id: int
    recipients: list[str] | None
    refusal: str
    data: str


READ_SQL = """
SELECT message_id, recipients::text, refusal, (SELECT data FROM django_pgqueue_mail_message WHERE id = message_id)
  FROM django_pgqueue_mail_delivery
 WHERE job_id = %(job_id)s
"""


def read(database: str, job_id: int) -> StoredDelivery | None:
    with connections[database].cursor() as cursor:
        cursor.execute(READ_SQL, {"job_id": job_id})
        if (row := cursor.fetchone()) is None:
            return None
    message_id, recipients, refusal, data = row
    return StoredDelivery(message_id, json.loads(recipients or "null"), refusal, data)


# The foreign key to the deleted message is checked at the commit, with a plan that the session keeps. If the tables
# were nearly empty at first, that plan would read a whole mailing. A test's transaction must not inherit the setting.
DELETE_SQL = """
DELETE FROM django_pgqueue_mail_delivery
 WHERE job_id = %(job_id)s
RETURNING CASE WHEN %(commits)s THEN set_config('enable_seqscan', 'off', true) END
"""
MARK_SENT_SQL = "UPDATE django_pgqueue_mail_delivery SET refusal = %(mark)s WHERE job_id = %(job_id)s"


def record_sent(database: str, job_id: int, *, keeps_message: bool) -> None:
    """Keep a later attempt from sending the message again, even if this attempt's job was cancelled or lost."""
    commits = not sources.is_in_transaction(database)
    sql = MARK_SENT_SQL if keeps_message else DELETE_SQL
    with connections[database].cursor() as cursor:
        cursor.execute(sql, {"job_id": job_id, "mark": ALREADY_SENT, "commits": commits})
