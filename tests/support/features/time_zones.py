"""Stand in for the versions of tzdata that different hosts have."""

from contextlib import contextmanager
from datetime import timezone
from unittest import mock
from zoneinfo import ZoneInfo

ZONE = "Asia/Almaty"


@contextmanager
def tzdata(offset):
    """Make schedules see ZONE with the UTC *offset*, or not at all if that is ``None``."""

    def find(name):
        if name != ZONE:
            return ZoneInfo(name)
        return ZoneInfo("Asia/Removed") if offset is None else timezone(offset)

    with mock.patch("django_pgqueue.schedules.ZoneInfo", find):
        yield
