"""Use Celery as a project does, and print what can be observed as JSON. It doesn't know which worker is running."""

import json
import time
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import django

django.setup()

from celery import chord, group  # noqa: E402
from django.db import connection  # noqa: E402

from tests.support.app.models import Mark  # noqa: E402
from tests.support.helpers import PATIENCE_SECONDS, wait_until  # noqa: E402

from . import tasks  # noqa: E402
from .app import app  # noqa: E402

BARRIER = 7


def outcome(result):
    value = result.get(timeout=PATIENCE_SECONDS, interval=0.02, propagate=False)
    return [result.state, type(value).__name__ if isinstance(value, Exception) else value]


def marks(**conditions):
    return list(Mark.objects.filter(**conditions).order_by("pk").values_list("note", flat=True))


def hooks(failures):
    Mark.objects.filter(made_by="hooks").delete()
    ended = outcome(tasks.with_hooks.delay(failures))
    wait_until(lambda: len(marks(made_by="hooks", note="task_postrun")) == 2)
    return [ended, sorted(marks(made_by="hooks"))]  # on a broker, a retry may start before its predecessor has ended


def calls():
    values = [UUID(int=1), Decimal("1.50"), datetime(2030, 1, 1, tzinfo=UTC), b"\xff", "a\0b", 1e20, (1,)]
    return {
        "delay": tasks.add.delay(1, 2),
        "send_task": app.send_task("tests.contrib.celery.project.tasks.add", [3, 4]),
        "name, route, priority, header": tasks.send_mail.apply_async(priority=5, headers={"tenant": "a"}),
        "types": tasks.show.delay(*values),
        "order of keys": tasks.show.delay({"zz": 1, "a": 2}, second=1, a=2),
        "failure": tasks.fail.apply_async(link_error=tasks.errback.s()),
        "expires": tasks.add.apply_async([1, 1], countdown=0.2, expires=0.1),
        "retry in atomic": tasks.count_down.delay(2),
        "replace": tasks.replace_in_transaction.delay(),
        "chain": (tasks.add.s(1, 1) | tasks.add.s(2) | tasks.add.s(3))(),
        "failed chain": (tasks.add.s(1, 1) | tasks.fail.s() | tasks.note.si("unreachable"))().parent,
        "chord": chord([tasks.add.s(n, n) for n in range(3)])(tasks.total.s()),
        "soft limit": tasks.outlast_soft_limit.delay(),
        "hard limit": tasks.sleep.apply_async([600], time_limit=0.5),
        "process 1": tasks.use_the_process.delay(1),
        "process 2": tasks.use_the_process.delay(2),
        "fork": tasks.fork.delay(),
        "throws": tasks.sell.apply_async([1], link_error=tasks.errback.s()),
        "get in a task": tasks.wait_for_subtask.delay(),
    }


def timing():
    began = time.time()
    later = [
        tasks.now.apply_async(countdown=0.5),
        tasks.now.apply_async(eta=datetime.now(UTC) + timedelta(seconds=0.5)),
    ]
    limited = [tasks.limited.delay() for _ in range(5)]
    stale = [tasks.send_code.apply_async(expires=-1) for _ in range(30)]
    fresh = tasks.send_code.apply_async(expires=25)  # too late, if each of the others used a start
    return {
        "expiry with a rate limit": [outcome(fresh), any(each.successful() for each in stale)],
        "countdown and eta": [outcome(each)[1] >= began + 0.5 for each in later],
        "rate_limit": max(outcome(each)[1] for each in limited) >= began + 0.9,
    }


def shape(value):
    """Return the keys and types in *value*."""
    if isinstance(value, dict):
        return {key: shape(item) for key, item in value.items()}
    return "number" if type(value) in (int, float) else type(value).__name__


def replies(inspect, running):
    later = tasks.add.apply_async([1, 2], countdown=3_600)

    def reply(name, *args):
        return next(iter(getattr(inspect, name)(*args).values()))

    [scheduled] = wait_until(lambda: reply("scheduled"))
    [active] = [each for each in reply("active") if each["id"] == running.id]
    stats, found = reply("stats"), reply("query_task", running.id, later.id)
    return {
        "active": shape(active),
        "scheduled": [shape(scheduled), scheduled["priority"]],
        "query_task": [found[running.id][0], shape(found[running.id][1])],
        "registered": reply("registered"),
        "active_queues": sorted(reply("active_queues"), key=lambda queue: queue["name"]),
        "stats": [
            {key: type(value).__name__ for key, value in stats.items()},
            *(sorted(stats[key]) for key in ("broker", "pool", "rusage")),
        ],
        "conf": reply("conf")["timezone"],
        **{name: shape(reply(name)) for name in ("clock", "report", "reserved", "revoked")},
    }


def remote_control():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_lock(%s)", [BARRIER])
    running = tasks.wait_at_barrier.delay(BARRIER)
    wait_until(lambda: marks(note="early"))
    inspect = app.control.inspect(timeout=PATIENCE_SECONDS, limit=1)
    [active] = inspect.active().values()
    seen = {
        "ping": inspect.ping(),
        "active": [
            [each[key] for key in ("name", "args", "acknowledged")] for each in active if each["id"] == running.id
        ],
        "inspect": replies(inspect, running),
        "update_state": [running.state, running.info],
    }
    revoked = tasks.note.si("revoked")
    app.control.revoke(revoked.freeze().id, reply=True, limit=1, timeout=PATIENCE_SECONDS)
    seen["revoke"] = outcome(revoked.delay())
    running.revoke(terminate=True)
    seen["terminate"] = outcome(running)
    return seen


def main():
    wait_until(lambda: app.control.ping(limit=1), "a worker")
    seen = {name: outcome(result) for name, result in calls().items()}
    seen["group"] = group(tasks.add.s(n, 1) for n in range(3))().get(timeout=PATIENCE_SECONDS, interval=0.02)
    seen |= {"hooks": hooks(failures=1), "hooks after the last retry": hooks(failures=2)}
    seen |= timing() | remote_control()
    seen["marks"] = sorted(marks(made_by=""))
    seen["signals of the hard limit"] = wait_until(lambda: marks(made_by="time limit"))
    print(json.dumps(seen))


main()
