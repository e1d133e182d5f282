"""The app's models. Import them from here."""

from django_pgqueue.core.states import AttemptOutcome, Status

from .effects import Effect
from .jobs import ConsumedMessage, Figures, Job, JobAttempt, Pause, Totals, Worker
from .limits import DeferredCall, LaneCall, LaneFloor, LaneOffer
from .schedules import Declaration, Schedule, ScheduleProgress

__all__ = [
    "AttemptOutcome",
    "ConsumedMessage",
    "Declaration",
    "DeferredCall",
    "Effect",
    "Figures",
    "Job",
    "JobAttempt",
    "LaneCall",
    "LaneFloor",
    "LaneOffer",
    "Pause",
    "Schedule",
    "ScheduleProgress",
    "Status",
    "Totals",
    "Worker",
]
