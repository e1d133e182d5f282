"""Say at startup what will keep a child from running as many waiting tasks as it has slots."""

import logging
import sys

from django.tasks import task_backends
from django.tasks.signals import task_started

from django_pgqueue.compat import has_sync_receivers
from django_pgqueue.core.conf import Options
from django_pgqueue.execution import middleware
from django_pgqueue.worker import system
from django_pgqueue.worker.config import WorkerConfig

logger = logging.getLogger("django_pgqueue")

OWN_DESCRIPTORS = 24  # pipes, the worker's connections and the event loop


def log_advice(config: WorkerConfig) -> None:
    """Call this once the project's receivers are connected."""
    if config.concurrency == 1:
        return
    if is_patched_by_gevent():
        logger.warning(
            "gevent has patched this process, but its slots are threads, in which tasks may fail to start programs or "
            "to share connections. Use --concurrency 1, or --skip-checks if only your views apply the patches."
        )
    options = Options.parse(config.backend, task_backends[config.backend].options)
    if names := middleware.only_synchronous(options.middleware):
        logger.info(
            "Each async task will use a thread, because this middleware has no __acall__(): %s.", ", ".join(names)
        )
    elif has_sync_receivers(task_started):
        logger.info(
            "Each async task will use a thread unless it has share_threads=True, because task_started has a "
            "synchronous receiver."
        )
    limit = system.open_file_limit()
    if limit < config.concurrency + OWN_DESCRIPTORS:
        logger.warning(
            "This process may open only %d files, which is too few for a socket in each of its %d slots. Raise the "
            "limit with ulimit -n or LimitNOFILE=.",
            limit,
            config.concurrency,
        )


def is_patched_by_gevent() -> bool:
    return (monkey := sys.modules.get("gevent.monkey")) is not None and monkey.is_anything_patched()
