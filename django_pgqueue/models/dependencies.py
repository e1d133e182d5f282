"""Which jobs wait for which. See `db.dependencies.checks`."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_pgqueue.core.job_result import DependencyCounts
from django_pgqueue.core.states import Status
from django_pgqueue.functions import ClockTimestamp, RandomUUID

from .databases import QueueQuerySet, database_of
from .jobs import Job
from .querysets import JobQuerySet, all_dependencies

_SHOWN_COUNTS = "pgqueue_shown_counts"  # an attribute of a job


class JobDependency(models.Model):
    """*job* waits for *depends_on*. A trigger takes the place of foreign key constraints."""

    id = models.BigAutoField(_("id"), primary_key=True)
    job = models.ForeignKey(
        Job, models.DO_NOTHING, db_constraint=False, db_index=False, related_name="+", verbose_name=_("job")
    )
    depends_on = models.ForeignKey(
        Job, models.DO_NOTHING, db_constraint=False, db_index=False, related_name="+", verbose_name=_("depends on")
    )
    # Set when *depends_on* is deleted after it has succeeded.
    had_succeeded = models.BooleanField(_("had succeeded"), null=True, blank=True)

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_jobdependency"
        verbose_name = _("dependency")
        verbose_name_plural = _("dependencies")
        default_permissions = ("view",)
        constraints = [models.UniqueConstraint(fields=["job", "depends_on"], name="pgqueue_dependency")]
        indexes = [models.Index(fields=["depends_on", "job"], name="pgqueue_dependency_reverse")]

    def __str__(self) -> str:
        return f"{self.job_id} → {self.depends_on_id}"


class DependencyCheck(models.Model):
    """A request for a worker to check a job's dependencies or dependents."""

    # Not from a sequence: during a restore, triggers insert rows before the sequence has been restored.
    id = models.UUIDField(_("id"), primary_key=True, db_default=RandomUUID())
    created_at = models.DateTimeField(_("created at"), db_default=ClockTimestamp())
    kind = models.CharField(_("kind"), max_length=16)
    job_id = models.BigIntegerField(_("job"))
    after = models.BigIntegerField(_("after"), db_default=0)

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_dependencycheck"
        verbose_name = _("dependency check")
        verbose_name_plural = _("dependency checks")
        default_permissions = ("view",)
        indexes = [models.Index(fields=["created_at"], name="pgqueue_dependencycheck_age")]

    def __str__(self) -> str:
        return f"{self.kind} {self.job_id}"


def dependencies_of(job: Job) -> JobQuerySet[Job]:
    """Return the jobs on which *job* depends, except deleted ones."""
    return all_dependencies(Job.objects.using(database_of(job)), job.pk)


def failed_dependencies_of(job: Job) -> JobQuerySet[Job]:
    """Return the dependencies of *job* that can be requeued."""
    return dependencies_of(job).filter(status__in=[Status.FAILED, Status.CANCELLED])


def has_outdated_result(job: Job) -> bool:
    """Return whether *job* is done, although a dependency was or is unfinished after its last attempt began."""
    if job.status != Status.DONE or job.claimed_at is None:
        return False
    return dependencies_of(job).exclude(finished_at__lte=job.claimed_at).exists()


def dependents_of(job: Job) -> JobQuerySet[Job]:
    """Return the jobs that depend on *job*."""
    ids = JobDependency.objects.using(database_of(job)).filter(depends_on=job.pk).values("job")
    return Job.objects.using(database_of(job)).filter(pk__in=ids)


def shown_counts(job: Job) -> DependencyCounts:
    """Count the dependencies only once for this instance of *job*, because its page shows them in two places."""
    if _SHOWN_COUNTS not in vars(job):
        vars(job)[_SHOWN_COUNTS] = job.dependency_counts()
    return vars(job)[_SHOWN_COUNTS]


def waits_for_dependencies(job: Job) -> bool:
    """Return whether *job* is blocked or held, and has not been released by its dependencies yet."""
    return job.dependency_wait is not None and job.status in (Status.BLOCKED, Status.HELD)
