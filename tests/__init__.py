"""
Keep the tests, benchmarks and trials away from the servers of other projects. Each of them imports this first.

Tests give their own processes a server in variables such as DATABASE_URL. If the shell has exported those, they belong
to another project, so the first process removes them. Only SUITE_DATABASE_URL selects an existing server.
"""

import os

EXPORTED_FOR_OTHERS = (
    "BROKER_URL",
    "CELERY_BROKER_READ_URL",
    "CELERY_BROKER_URL",
    "CELERY_BROKER_WRITE_URL",
    "CELERY_RESULT_BACKEND",
    "DATABASE_URL",
    "PGHOSTADDR",  # libpq prefers it to the host in a URL.
    "PGSERVICE",
    "WORKER_DATABASE_URL",
)

if "SUITE_HAS_STARTED" not in os.environ:
    os.environ["SUITE_HAS_STARTED"] = "1"
    for name in EXPORTED_FOR_OTHERS:
        os.environ.pop(name, None)
    if url := os.environ.get("SUITE_DATABASE_URL"):
        os.environ["DATABASE_URL"] = url
