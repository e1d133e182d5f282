"""An action on a long list of IDs takes linear time."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_pgqueue.models import Job, querysets
from django_pgqueue.models.finding import analysis
from django_pgqueue.models.finding.actions import oldest_id
from django_pgqueue.models.finding.table import has_id
from tests.support.jobs import enqueue_jobs

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(querysets, "BATCH_ROWS", 10)
    monkeypatch.setattr(analysis, "LONG_LIST", 10)


@pytest.mark.parametrize("convert", [list, set, lambda ids: [*map(str, ids), None, 0, 2**70]])
def test_no_batch_sends_the_whole_list(convert):
    *ids, other = enqueue_jobs(61)

    with CaptureQueriesContext(connection) as queries:
        assert Job.objects.filter(pk__in=convert(ids)).hold().changed == 60

    assert sum(all(str(each) in query["sql"] for each in ids) for query in queries) <= 1
    assert Job.objects.get(status="pending").pk == other


def test_lists_keep_their_meaning_in_any_condition():
    ids = enqueue_jobs(40)
    first, middle = Job.objects.filter(pk__in=ids[:20]), Job.objects.filter(pk__in=ids[10:30])
    selections = [first & middle, first | middle, first.exclude(pk__in=ids[5:]), first.order_by("pk")[:3]]

    assert [jobs.dry_run().hold().changed for jobs in selections] == [10, 30, 5, 3]


def test_a_check_of_the_listed_jobs_does_not_read_them_one_by_one(django_assert_max_num_queries):
    ids = enqueue_jobs(60)

    with django_assert_max_num_queries(5):
        assert oldest_id(Job.objects.filter(has_id(ids), queue_name="other")) is None
