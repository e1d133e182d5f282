"""Signals that this package sends, besides those of Django's Tasks framework."""

from django.dispatch import Signal

# Sent on the main thread of each process that runs tasks, before it claims a job. Arguments: backend, concurrency,
# and queues, the names given with --queue, which is empty if the worker serves all.
worker_process_started = Signal()
