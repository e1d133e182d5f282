"""Run attempts that record effects with ``once()``."""

from django_pgqueue.execution import attempt
from django_pgqueue.models import Effect, Job
from tests.support.app import tasks
from tests.support.helpers import claim_one, make_due


class Gateway:
    """A fake payment gateway that counts calls and returns or raises the given answers."""

    def __init__(self, *answers):
        self.calls = 0
        self._answers = list(answers)

    def charge(self, cents=4200):
        self.calls += 1
        answer = self._answers.pop(0) if self._answers else {"id": self.calls, "cents": cents}
        if isinstance(answer, BaseException):
            raise answer
        return answer


def effect_status(key="charge"):
    return Effect.objects.filter(key=key).values_list("status", flat=True).first()


def run_attempt(action, task=tasks.act):
    """Run one attempt of a new job that calls *action*. Return the job ID and the outcome."""
    name = f"effect {id(action)}"
    tasks.ACTS[name] = action
    job_id = task.enqueue(name).job_id
    outcome = attempt.run(claim_one(), 0).outcome
    Job.objects.settle([outcome])
    return job_id, outcome


def run_next_attempt(job_id):
    make_due(job_id)
    outcome = attempt.run(claim_one(), 0).outcome
    Job.objects.settle([outcome])
    return outcome
