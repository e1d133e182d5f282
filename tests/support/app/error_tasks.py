"""A task that raises exceptions whose classes are nested in other classes."""

from django.contrib.auth.models import Permission, User

from django_pgqueue import task


@task(max_attempts=1)
def fail_with_nested_class(case):
    if case == "missing row":
        return User.objects.get(pk=-1)
    if case == "missing relation":
        return Permission().content_type
    raise KeyError(case)
