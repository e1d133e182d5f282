from functools import wraps

from django_tenants.utils import schema_context


def for_tenant(function):
    """Run *function* in the schema named by the job's first argument."""

    @wraps(function)
    def run(schema_name, *args, **kwargs):
        with schema_context(schema_name):
            return function(*args, **kwargs)

    del run.__wrapped__  # The wrapped function's signature lacks the schema argument.
    return run
