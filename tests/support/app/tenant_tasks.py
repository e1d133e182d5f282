"""Tasks for `tests.support.projects.tenants.project_with_tenants`."""

from django.db import connection

from django_pgqueue import task


@task(job_key="report:{number}")
def report(number):
    """Its key is the same for all tenants."""
    return connection.schema_name


@task(job_key=lambda number: f"{connection.schema_name}:receipt:{number}")
def receipt(number):
    return connection.schema_name
