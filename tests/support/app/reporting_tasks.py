"""Tasks that report progress and save metadata, for the tests of run_jobs()."""

from django_pgqueue import task


def _count(context):
    for done in range(1, 101):
        context.progress(done, 100, "rows")
    context.metadata["saved"] = context.metadata["given"] + 1


@task(takes_context=True)
def report(context):
    _count(context)
    context.save_metadata(at_once=True)  # `report_atomically` calls this.


@task(takes_context=True)
async def report_async(context):
    _count(context)
    await context.asave_metadata()


@task(takes_context=True, atomic=True)
def report_atomically(context):
    report.call(context)


@task(takes_context=True, atomic=True, backoff=0)
def resume_atomically(context):
    if not context.metadata:
        context.metadata["step"] = 1
        context.save_metadata(at_once=True)
        raise ValueError("The first attempt fails.")
