"""One cell of the table: its task, its calls, and what has become of them."""

import io
from collections import Counter
from dataclasses import dataclass, field
from hashlib import sha256
from importlib import import_module
from itertools import accumulate
from typing import Any, NamedTuple

from django.core.management import call_command

from django_pgqueue.models import Job
from tests.support.helpers import wait_until

from . import journal

TASKS_MODULE = f"{__package__}.tasks"


class Call(NamedTuple):
    """The arguments of every task. *card* is masked by ``sensitive_variables``, and *password* by its name."""

    name: str
    account: str
    email: str
    card: str
    password: str

    @classmethod
    def create(cls, name, account, email):
        """The password contains the address, which must not keep an erasure from finding the job."""
        return cls(name, account, email, card=_scrambled(f"card of {name}"), password=f"{_scrambled(name)}:{email}")

    @property
    def secrets(self):
        return [self.card, self.password.partition(":")[0]]

    @property
    def earlier(self):
        """Another call for the same person, with other keys and secrets."""
        return self.create(f"{self.name}.earlier", f"earlier-{self.name}", self.email)


@dataclass
class Cell:
    """A check of one *way* and one *column*. If *newest_is_busy*, the older worker claims all of its jobs."""

    way: Any
    column: Any
    newest_is_busy: bool
    helper_ids: list[int] = field(default_factory=list)  # the jobs that the way needed in order to create others

    @property
    def name(self):
        """A name for its task and its files."""
        return f"{self.way.name}_{self.column.name}_{'older' if self.newest_is_busy else 'both'}"

    @property
    def calls(self):
        accounts = [f"{self.name}-{letter}" for letter in self.column.accounts]
        return [
            Call.create(f"{self.name}.{number}", account, f"{_scrambled(account)}@example.com")
            for number, account in enumerate(accounts)
        ]

    @property
    def task(self):
        """The task as the web process knows it."""
        return self.sibling("")

    def sibling(self, suffix):
        """Return another of the cell's tasks. Raise the error with which its definition was refused, if any."""
        tasks = import_module(TASKS_MODULE)
        if self.name in tasks.refusals:
            raise tasks.refusals[self.name]
        return getattr(tasks, self.name + suffix)

    def prepare(self, calls=None):
        """Do what comes before the way can create jobs for *calls*, by default for all."""
        for call in calls or self.calls:
            self.way.prepare(self, call)
        journal.forget_events(self.name)

    def create(self, calls, *steps):
        """Create a job for each of the prepared *calls*, whose attempts will take these *steps*."""
        for call in calls:
            journal.tell(call.name, *steps)
        self.way.create(self, calls)

    def jobs(self, *calls):
        """The jobs that call the cell's task with one of *calls*, apart from the way's helpers."""
        return Job.objects.filter(
            task_path__regex=rf"\W{self.name}(_renamed)?$", args__0__in=[call.name for call in calls]
        ).exclude(pk__in=self.helper_ids)

    def wait_for(self, call, **conditions):
        """Wait until the job of *call* matches these lookups, and return it."""
        return wait_until(self.jobs(call).filter(**conditions).first, f"{call.name} to have {conditions}")

    def calls_with(self, kind):
        """The names of the calls that have recorded this *kind* of event, in order and with repeats."""
        return [event.call_name for event in journal.events(self.name) if event.kind == kind]

    @property
    def started(self):
        return self.calls_with("start")

    @property
    def running(self):
        events = journal.events(self.name)
        starts, ends = (Counter(name for each, name in events if each == kind) for kind in ("start", "end"))
        return list(starts - ends)

    def most_at_once(self, calls):
        names = {call.name for call in calls}
        changes = [{"start": 1, "end": -1}[kind] for kind, name in journal.events(self.name) if name in names]
        return max(accumulate(changes), default=0)


def _scrambled(text):
    return sha256(text.encode()).hexdigest()[:16]


def pgqueue(*arguments):
    """Run a subcommand, and return all that it printed."""
    output = io.StringIO()
    call_command("pgqueue", *map(str, arguments), stdout=output, stderr=output)
    return output.getvalue()
