"""
Fetching fails while the file TOKEN_OUTAGE exists, and times out if that says so.

With LATE_USER, only ``get_new_connection()`` knows the user.
"""

import os
from contextlib import suppress
from pathlib import Path

from django.db.backends.postgresql import base

SECRET = "s3cr3t-of-the-client"


class DatabaseWrapper(base.DatabaseWrapper):
    def get_connection_params(self):
        if "TOKEN_OUTAGE" in os.environ:
            with suppress(FileNotFoundError):
                kind = TimeoutError if Path(os.environ["TOKEN_OUTAGE"]).read_text() == "timeout" else ConnectionError
                raise kind(f"No route to /token?client_secret={SECRET}")
        return super().get_connection_params() | ({"user": "nobody_yet"} if "LATE_USER" in os.environ else {})

    def get_new_connection(self, conn_params):
        user = {"user": os.environ["LATE_USER"]} if "LATE_USER" in os.environ else {}
        return super().get_new_connection(conn_params | user)
