"""
The rows: a Job, the attempts of it that did not succeed, the workers for people to look at, and schedules.

The database enforces what it can: see the constraints. A job changes its status only through the verbs of `managers`
and the statements beneath them, never by ``save()``.

To add a column: the field here, ``makemigrations``, and the statements in `statements` that write or read it. For an
attempt to see it, that is ``ClaimedJob`` in `db.claim`; for the task itself, ``from_claim`` in `results`, too.
Workers of the release before run beside it during a deploy, so a new column is nullable or has a ``db_default``.
"""

from typing import ClassVar, Self

from django.core.validators import MinValueValidator
from django.db import connections, models
from django.db.models import F, Q, Value
from django.db.models.functions import Coalesce
from django.utils.translation import gettext_lazy as _

from django_pgqueue import registry
from django_pgqueue.core.conf import MAX_JOB_KEY_LENGTH, MAX_LANE_LENGTH, MAX_QUEUE_NAME_LENGTH, MAX_TASK_PATH_LENGTH
from django_pgqueue.core.states import FINISHED, LIVE, WAITING, AttemptOutcome, Status
from django_pgqueue.db import actions
from django_pgqueue.db.stacks import request_stack
from django_pgqueue.exceptions import NoStack
from django_pgqueue.functions import ClockTimestamp, clamp_timestamp

from .limits import LaneCall
from .managers import Changed, JobManager, QueueQuerySet, database_of


class Job(models.Model):
    """One request to run a task."""

    id = models.BigAutoField(_("id"), primary_key=True)
    backend = models.CharField(_("backend"), max_length=128, help_text=_("The alias in TASKS that enqueued the job."))
    queue_name = models.CharField(_("queue"), max_length=MAX_QUEUE_NAME_LENGTH)
    task_path = models.CharField(
        _("task"), max_length=MAX_TASK_PATH_LENGTH, help_text=_("The dotted path of the task function.")
    )
    args = models.JSONField(_("positional arguments"), default=list)
    kwargs = models.JSONField(_("keyword arguments"), default=dict)
    status = models.CharField(_("status"), max_length=16, choices=Status, default=Status.PENDING)
    priority = models.SmallIntegerField(_("priority"), default=0, help_text=_("From -100 to 100; higher runs first."))
    available_at = models.DateTimeField(
        _("available at"), db_default=ClockTimestamp(), help_text=_("The job does not run before this time.")
    )
    created_at = models.DateTimeField(_("created at"), db_default=ClockTimestamp())
    attempts = models.IntegerField(
        _("attempts"),
        default=0,
        validators=[MinValueValidator(0)],
        help_text=_("Attempts started since the job was enqueued or requeued."),
    )
    max_attempts = models.IntegerField(
        _("max attempts"),
        default=5,
        validators=[MinValueValidator(1)],
        help_text=_("The job fails permanently after this many attempts."),
    )
    snoozes = models.IntegerField(
        _("snoozes"), db_default=0, help_text=_("How many times the task postponed itself without using an attempt.")
    )
    claim_version = models.BigIntegerField(
        _("claim version"),
        default=0,
        help_text=_("Increases with each claim. A worker with an older version can no longer change the job."),
    )
    claimed_by = models.CharField(_("claimed by"), max_length=255, null=True, blank=True)  # noqa: DJ001 (never claimed)
    claimed_at = models.DateTimeField(_("claimed at"), null=True, blank=True)
    lease_until = models.DateTimeField(
        _("lease expires at"),
        null=True,
        blank=True,
        help_text=_("The job is recovered unless its worker renews the lease before this time."),
    )
    # NULL for most jobs; see `db.limits.admission`. Without a limit the lane's jobs run one at a time, in order.
    lane = models.CharField(_("concurrency group"), max_length=MAX_LANE_LENGTH, null=True, blank=True)  # noqa: DJ001
    lane_limit = models.SmallIntegerField(_("concurrency limit"), null=True, blank=True)
    lane_rate = models.IntegerField(_("starts per period"), null=True, blank=True)
    lane_seconds = models.FloatField(_("period in seconds"), null=True, blank=True)
    lane_waits = models.BooleanField(_("blocks its group on failure"), null=True, blank=True)
    # Why a blocked job is not simply in the lane's line: it is "scheduled" and joins when it is due, or comes "first".
    lane_state = models.CharField(_("state in the group"), max_length=16, null=True, blank=True)  # noqa: DJ001
    # Its place in an order instead of its id, if a later call has replaced it. From the sequence of ids.
    lane_place = models.BigIntegerField(_("position in the group"), null=True, blank=True)
    # "express" after waiting for other jobs, "forced" by start_anyway(), or "none" if it got its lane while running.
    admission = models.CharField(_("admission"), max_length=16, null=True, blank=True)  # noqa: DJ001
    if_exists = models.CharField(_("if the key exists"), max_length=16, null=True, blank=True)  # noqa: DJ001
    job_key = models.CharField(_("job key"), max_length=MAX_JOB_KEY_LENGTH, null=True, blank=True)  # noqa: DJ001 (most have none)
    last_error = models.TextField(_("last error"), null=True, blank=True)  # noqa: DJ001 (no error yet)
    # Of the enqueue: see `tracing`.
    trace = models.TextField(_("trace"), null=True, blank=True, editable=False)  # noqa: DJ001 (most have none)
    return_value = models.JSONField(_("return value"), null=True, blank=True)
    started_at = models.DateTimeField(
        _("started at"), null=True, blank=True, help_text=_("When the first attempt started.")
    )
    finished_at = models.DateTimeField(_("finished at"), null=True, blank=True)

    objects: ClassVar[JobManager[Self]] = JobManager()

    class Meta:
        db_table = "django_pgqueue_job"
        verbose_name = _("job")
        verbose_name_plural = _("jobs")
        default_permissions = ("view",)
        permissions = [
            ("requeue_job", "Can requeue job"),
            ("cancel_job", "Can cancel job"),
            ("hold_job", "Can hold job"),
            ("start_job", "Can start blocked job anyway"),
            ("discard_job", "Can discard job"),
        ]
        constraints = [
            # One rule for everything that a status requires: PostgreSQL parses and plans the rules anew for every
            # statement that writes, and five rules took a fifth of the time of an enqueue.
            models.CheckConstraint(
                name="pgqueue_job_status",
                condition=Q(
                    status=Status.RUNNING,
                    lease_until__isnull=False,
                    claimed_by__isnull=False,
                    claimed_at__isnull=False,
                    finished_at__isnull=True,
                )
                | Q(status__in=FINISHED, lease_until__isnull=True, finished_at__isnull=False)
                | Q(status__in=WAITING, lease_until__isnull=True, finished_at__isnull=True),
            ),
            models.CheckConstraint(name="pgqueue_job_priority", condition=Q(priority__range=(-100, 100))),
            models.CheckConstraint(name="pgqueue_job_attempts", condition=Q(attempts__gte=0, max_attempts__gte=1)),
            models.UniqueConstraint(
                fields=["task_path", "job_key"],
                name="pgqueue_job_key",
                condition=Q(job_key__isnull=False, status__in=LIVE),
            ),
        ]
        indexes = [
            # Each index serves one statement. Done jobs are in none of them, so that they cost nothing.
            models.Index(
                "queue_name",
                F("priority").desc(),
                "available_at",
                "id",
                name="pgqueue_job_pending",
                condition=Q(status=Status.PENDING),
            ),
            models.Index(fields=["lease_until"], name="pgqueue_job_running", condition=Q(status=Status.RUNNING)),
            # Dead letters lie far apart in the table. They are counted by queue and task without reading it.
            models.Index(
                fields=["-finished_at", "-id"],
                include=["queue_name", "task_path"],
                name="pgqueue_job_dead",
                condition=Q(status=Status.FAILED),
            ),
            # People look for these few jobs among millions. Jobs that nobody holds or cancels are never in it.
            models.Index(
                fields=["status", "id"],
                name="pgqueue_job_aside",
                condition=Q(status__in=(Status.HELD, Status.CANCELLED)),
            ),
            # The order of a lane. Both columns ascend, so that a look can begin at any place.
            models.Index(
                "lane",
                "status",
                F("priority") * -1,
                "id",
                name="pgqueue_job_lane",
                condition=Q(lane__isnull=False, status__in=(Status.PENDING, Status.BLOCKED, Status.RUNNING)),
            ),
            # Blocked jobs, apart from those that are not due. The COALESCE keeps the planner off the index above.
            models.Index(
                Coalesce("lane", Value("")),
                "queue_name",
                F("priority") * -1,
                Coalesce("lane_place", "id"),
                name="pgqueue_job_line",
                condition=Q(status=Status.BLOCKED, lane_state__isnull=True),
            ),
            models.Index(
                "lane_state",
                Coalesce("lane", Value("")),
                "available_at",
                name="pgqueue_job_off_line",
                condition=Q(status=Status.BLOCKED, lane_state__isnull=False),
            ),
            # With the status in this condition, the planner could use the index of pending jobs instead.
            models.Index(
                fields=["queue_name", "priority", "available_at", "id"],
                name="pgqueue_job_express",
                condition=Q(admission="express", lease_until__isnull=True, finished_at__isnull=True),
            ),
        ]

    def __str__(self) -> str:
        return self.title(self.pk, self.task_path)

    @staticmethod
    def title(job_id: int, task_path: str) -> str:
        """Return a short name for a job: that of its function, and its id."""
        return f"{registry.name_of(task_path)} {job_id}"

    @property
    def task_name(self) -> str:
        """The function's name alone."""
        return registry.name_of(self.task_path)

    def hold(self) -> Changed:
        """
        Set this pending or blocked job aside, so that it does not run until `unhold`.

        Returns and raises as `requeue` does.
        """
        return self._change(actions.HOLD)

    def start_anyway(self) -> Changed:
        """Let this blocked job run now, whatever it waits for. Returns and raises as `requeue` does."""
        return self._change(actions.START_ANYWAY)

    def unhold(self) -> Changed:
        """Put this held job back, to run when it is due. Returns and raises as `requeue` does."""
        return self._change(actions.UNHOLD)

    def cancel(self) -> Changed:
        """
        End this waiting job without running it, or stop it if it is running.

        Returns and raises as `requeue` does. In the result, *running* is 1 if a worker was running the job: its task is
        being stopped.
        """
        return self._change(actions.CANCEL)

    def requeue(self) -> Changed:
        """
        Give this failed or cancelled job fresh attempts, available now.

        The result is true if the job was changed, and false if its status is not one that can be changed so.

        Raises `JobBusy` at once if another transaction has locked the row, or after half a second if one is about to
        take the job's key. Raises `JobKeyHeld` if a live job has that key. The caller's transaction stays usable. This
        object is not refreshed.
        """
        return self._change(actions.REQUEUE)

    def discard(self) -> Changed:
        """Delete this dead letter. See `requeue`. Raises ``IntegrityError`` if another table refers to it."""
        return self._change(actions.DISCARD)

    def stack(self) -> str:
        """
        Return what the task of this running job is doing now: its Python stack, the innermost call last.

        Asks the job's worker, on a connection of its own, and waits for up to 5 s. Raises `NoStack` if the job does not
        run, or if nobody answers. The text has file names, functions and lines of code, but no values.
        """
        alias = database_of(self)
        connection = connections[alias].copy()  # outside of the caller's transaction, or nobody would hear the question
        try:
            text = request_stack(connection, self.pk)
        finally:
            connection.close()
        if text:
            return text
        if not type(self).objects.using(alias).filter(pk=self.pk, status=Status.RUNNING).exists():
            raise NoStack(f"Job {self.pk} is not running.")
        if text is None:
            raise NoStack(
                f"The worker of job {self.pk} has not answered. It may be gone, of an earlier release, or behind a "
                "pooler that swallows notifications."
            )
        raise NoStack(f"The task of job {self.pk} is just beginning or ending. Ask again.")

    def _change(self, verb: actions.Action) -> Changed:
        # using() would return a queryset, which does not have this method of the manager.
        return type(self).objects.db_manager(database_of(self)).change_one(verb, self.pk)


class JobAttempt(models.Model):
    """An attempt that did not succeed. A row is never changed. An attempt that succeeds leaves none."""

    id = models.BigAutoField(_("id"), primary_key=True)
    # The unique constraint below is the index that this key needs.
    job = models.ForeignKey(Job, models.CASCADE, db_index=False, related_name="failed_attempts", verbose_name=_("job"))
    claim_version = models.BigIntegerField(_("claim version"))
    attempt = models.IntegerField(
        _("attempt"), help_text=_("The attempt number since the job was enqueued or requeued.")
    )
    outcome = models.CharField(_("outcome"), max_length=16, choices=AttemptOutcome)
    counted = models.BooleanField(
        _("counted"), help_text=_("Whether this attempt counts toward the job's max attempts.")
    )
    error_class = models.CharField(_("error class"), max_length=255)
    fingerprint = models.CharField(
        _("fingerprint"), max_length=32, help_text=_("Groups errors that probably have the same cause.")
    )
    message = models.TextField(_("message"))
    traceback = models.TextField(_("traceback"))
    worker = models.CharField(_("worker"), max_length=255)
    started_at = models.DateTimeField(_("started at"))
    ended_at = models.DateTimeField(_("ended at"))

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_jobattempt"
        verbose_name = _("failed attempt")
        verbose_name_plural = _("failed attempts")
        default_permissions = ("view",)
        constraints = [models.UniqueConstraint(fields=["job", "claim_version"], name="pgqueue_attempt_claim")]

    def __str__(self) -> str:
        return f"{self.job_id}:{self.claim_version} {self.outcome}"


class Worker(models.Model):
    """A worker as it last reported itself, for people and monitoring. No job depends on these rows."""

    id = models.BigAutoField(_("id"), primary_key=True)
    name = models.CharField(_("name"), max_length=255)
    hostname = models.CharField(_("host"), max_length=255)
    process_id = models.IntegerField(_("process id"))
    # NULL if the worker is of an earlier release, which did not report this.
    backend = models.CharField(_("backend"), max_length=128, null=True, blank=True)  # noqa: DJ001
    queues = models.TextField(_("queues"))
    serves = models.JSONField(_("served queues"), null=True, blank=True)
    concurrency = models.IntegerField(
        _("concurrency"), help_text=_("How many jobs the worker can run at the same time.")
    )
    # How many connections it can need for itself and its tasks. NULL for an earlier release.
    max_connections = models.IntegerField(_("max connections"), null=True, blank=True)
    started_at = models.DateTimeField(_("started at"), db_default=ClockTimestamp())
    seen_at = models.DateTimeField(_("last seen at"), db_default=ClockTimestamp())
    turned_at = models.DateTimeField(
        _("last loop iteration at"),
        null=True,
        blank=True,
        help_text=_("When the worker's slowest control loop last completed its database work."),
    )
    # The reason by the job's id, NULL while there are none. See `report_refused`.
    refused = models.JSONField(_("refused jobs"), null=True, blank=True)

    # What somebody has asked for, until they have read it. See `db.stacks`.
    stack = models.JSONField(_("stack"), null=True, blank=True)

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_worker"
        verbose_name = _("worker")
        verbose_name_plural = _("workers")
        default_permissions = ("view",)
        constraints = [models.UniqueConstraint(fields=["name"], name="pgqueue_worker_name")]

    def __str__(self) -> str:
        return self.name


class Figures(models.Model):
    """
    What a worker has counted in about a minute, as `figures` writes it. `stats` adds up the rows.

    Later the rows of all workers are folded into one for a minute, a quarter or an hour: of *step* seconds.
    """

    id = models.BigAutoField(_("id"), primary_key=True)
    at = models.DateTimeField(_("counted at"), db_default=ClockTimestamp())
    step = models.IntegerField(_("step"), db_default=0)
    tasks = models.JSONField(_("tasks"))

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_figures"
        verbose_name = _("figures")
        verbose_name_plural = _("figures")
        default_permissions = ("view",)
        indexes = [models.Index(fields=["at"], name="pgqueue_figures_at")]

    def __str__(self) -> str:
        return str(self.at)


class Totals(models.Model):
    """One row: the sum of all `Figures` before *until*. See `db.statistics`."""

    id = models.BigAutoField(_("id"), primary_key=True)
    until = models.DateTimeField(_("until"))
    tasks = models.JSONField(_("tasks"))

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_totals"
        verbose_name = _("totals")
        verbose_name_plural = _("totals")
        default_permissions = ("view",)

    def __str__(self) -> str:
        return str(self.until)


class Pause(models.Model):
    """Somebody has paused a queue: no job of it starts until all who did so have resumed it, or their time is over."""

    id = models.BigAutoField(_("id"), primary_key=True)
    backend = models.CharField(_("backend"), max_length=128)
    queue_name = models.CharField(_("queue"), max_length=MAX_QUEUE_NAME_LENGTH)
    paused_by = models.CharField(_("paused by"), max_length=255)
    note = models.TextField(_("note"), blank=True)
    paused_at = models.DateTimeField(_("paused at"), db_default=ClockTimestamp())
    until = models.DateTimeField(_("until"), null=True, blank=True)
    # The names of the workers that have heard of it; those of earlier releases never do.
    heeded_by = models.JSONField(_("acknowledged by"), default=list)
    # NULL unless the pause is an outage; see `db.outages`.
    probe_at = models.DateTimeField(_("next probe at"), null=True, blank=True)

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_pause"
        verbose_name = _("paused queue")
        verbose_name_plural = _("paused queues")
        default_permissions = ("view",)
        permissions = [("pause_queue", "Can pause and resume queue")]
        constraints = [
            models.UniqueConstraint(fields=["backend", "queue_name", "paused_by"], name="pgqueue_pause_by"),
        ]

    def __str__(self) -> str:
        return self.queue_name


class ConsumedMessage(models.Model):
    """A consumer has dealt with a message: see `consume_once`. The row is in the database of what the consumer did."""

    id = models.BigAutoField(_("id"), primary_key=True)
    consumer = models.CharField(_("consumer"), max_length=MAX_JOB_KEY_LENGTH, blank=True)
    message_id = models.CharField(_("message id"), max_length=MAX_JOB_KEY_LENGTH)
    consumed_at = models.DateTimeField(_("consumed at"), db_default=ClockTimestamp())

    class Meta:
        db_table = "django_pgqueue_consumedmessage"
        verbose_name = _("consumed message")
        verbose_name_plural = _("consumed messages")
        default_permissions = ("view",)
        constraints = [models.UniqueConstraint(fields=["consumer", "message_id"], name="pgqueue_consumed_once")]
        indexes = [models.Index(fields=["consumed_at"], name="pgqueue_consumed_at")]

    def __str__(self) -> str:
        return self.message_id


# PostgreSQL knows moments beyond Python's calendar, such as infinity.
for _field in (*Job._meta.concrete_fields, *Pause._meta.concrete_fields, *LaneCall._meta.concrete_fields):
    if isinstance(_field, models.DateTimeField):
        _field.select_format = clamp_timestamp  # type: ignore[method-assign]
