from functools import wraps

from django_tenants.utils import schema_context


def for_tenant(function):
    """Let *function* run in the schema that the first argument of its job names."""

    @wraps(function)
    def run(schema_name, *args, **kwargs):
        with schema_context(schema_name):
            return function(*args, **kwargs)

    del run.__wrapped__  # its signature lacks the schema
    return run
