"""Only for unpickling: the subjects of problems that 0.15.0 has stored, as in a project's cache."""

from .failures import FailingTask as FailingTask
from .heartbeats import ReportedWorker as ReportedWorker
