"""Tasks whose names start alike or differ only in case. Their jobs are found and changed, but never run."""

from django_pgqueue import task


@task
def mail(color):
    pass


@task
def mail_all(color):
    pass


@task
def sync(color):
    pass


@task
def Sync(color):
    pass
