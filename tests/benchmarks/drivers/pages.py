"""Time an admin page."""

import time
from statistics import median

from django.contrib.auth.models import User
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext

WARM_UPS, REQUESTS = 2, 11


def time_page(url: str) -> dict[str, float]:
    client = Client()
    client.force_login(User.objects.get_or_create(username="admin", is_staff=True, is_superuser=True)[0])
    pages, longest = [], []
    for _ in range(WARM_UPS + REQUESTS):
        with CaptureQueriesContext(connection) as statements:
            began = time.perf_counter()
            response = client.get(url)
            pages.append(time.perf_counter() - began)
        assert response.status_code == 200, response
        longest.append(max(float(statement["time"]) for statement in statements))
    return {
        "page_ms": median(pages[WARM_UPS:]) * 1_000,
        "statements": len(statements),
        "longest_ms": max(longest) * 1_000,
    }
