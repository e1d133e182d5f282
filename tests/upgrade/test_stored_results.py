"""Up to 0.19.0, result IDs were plain numbers. Projects have stored them, and built keys from them."""

import json

import pytest

pytestmark = pytest.mark.history

PRELUDE = """
import json
from django.tasks.exceptions import TaskResultDoesNotExist
from django_pgqueue.models import Job
from parcels.tasks import label

def read(result_id):
    try:
        return label.get_result(result_id).return_value
    except TaskResultDoesNotExist:
        return None
"""
ENQUEUE = "[label.enqueue().id, *label.enqueue_many([[]]), label.using(job_key='van').enqueue().id]"


@pytest.fixture
def evaluate(site):
    return lambda expression: json.loads(site.shell(f"{PRELUDE}\nprint(json.dumps({expression}))"))


def run_worker(site):
    site.python("-m", "django", "runworker", "--burst")


def test_stored_ids_and_their_keys_and_effects_survive_the_upgrade(site, evaluate):
    site.install("0.19.0")
    site.migrate()
    failed, *done = evaluate(f"[label.enqueue(fails=True).id, *{ENQUEUE}]")
    run_worker(site)
    waiting = evaluate(ENQUEUE)
    site.install()
    site.migrate()
    *new, keyed = evaluate(f"Job.objects.get(pk={failed}).edit_and_requeue(kwargs={{}}) and {ENQUEUE}")
    run_worker(site)

    assert keyed == waiting[-1]
    ids = [failed, *done, *waiting, *new]
    guesses = [each.partition("-")[0] for each in new]
    assert evaluate(f"[read(each) for each in {ids + guesses}]") == [*map(str, ids), None, None]
    assert sorted((site.folder / "parcels/scanned").read_text().split()) == sorted(map(str, ids))
