"""How ``--queue a,b`` is shown. Without QUEUES, the worker also serves a queue that is called "a,b"."""

import json

import pytest
from django.core.management import call_command

from django_pgqueue.core.parsing import parse_queue_names
from django_pgqueue.core.queue_lists import shown_queues
from django_pgqueue.core.queues import Queues
from django_pgqueue.models import Worker
from tests.support.admin.pages import OVERVIEW, text_of
from tests.support.features.monitoring import make_worker


@pytest.mark.parametrize(
    ("values", "declared", "shown"),
    [
        (["a,b"], [], "a, b"),
        (["a, b,", "c", "c,d"], [], "a, b, c, d"),
        ([","], [], ","),
        (["a", "b", "a,b"], ["a", "b", "a,b"], "a, b, a,b"),
    ],
)
def test_a_list_is_shown_as_its_parts(settings, values, declared, shown):
    settings.TASKS = {"default": settings.TASKS["default"] | {"QUEUES": declared}}
    names = tuple(parse_queue_names(values, declared))

    assert str(shown_queues(Queues(named=names), "default")) == shown
    assert str(shown_queues(Queues(excluded=names), "default")) == f"* except {shown}"


@pytest.mark.system
@pytest.mark.django_db
def test_only_json_has_the_list_itself(admin, settings, capsys):
    settings.TASKS = {"default": settings.TASKS["default"] | {"QUEUES": []}}
    worker, names = make_worker("a"), ["fast", "slow", "fast,slow"]
    Worker.objects.update(backend="default", queues=", ".join(names), serves={"named": names, "excluded": []})

    texts = [text_of(admin.get(OVERVIEW + page)) for page in ("", "worker/", f"worker/{worker.pk}/change/")]
    call_command("pgqueue", "workers")
    texts.append(capsys.readouterr().out)
    call_command("pgqueue", "workers", "--json")

    assert [("fast, slow" in text, "fast,slow" in text) for text in texts] == [(True, False)] * 4
    assert json.loads(capsys.readouterr().out)[0]["queues"] == "fast, slow, fast,slow"
