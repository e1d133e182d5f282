"""
Run unchanged Celery tasks on this queue. Experimental.

Celery's own code does the work. This app replaces only the broker and the worker process:

    transport, publishing   a published message becomes a job, in the caller's transaction
    messages                how a message is stored in a job
    adapter, runner         each Celery task has a native counterpart, which passes the message to Celery's tracer
    parameters              the names of a task's arguments, and which of them are secret
    lifecycle               the start and exit of a worker process, and attempts that Celery didn't see end
    results, reporting      what Celery stores and logs about a task
    control, revocation     remote control commands are answered from the tables
    beat                    beat entries become native schedules
    checks, doctor          what is refused, and what behaves differently

It imports only documented names of the core, and the core doesn't import it.
"""

from kombu.transport import TRANSPORT_ALIASES

from .transactions import outside_transaction

__all__ = ["outside_transaction"]

# Not in ready(), because another app may connect earlier.
TRANSPORT_ALIASES["pgqueue"] = f"{__name__}.transport:Transport"
