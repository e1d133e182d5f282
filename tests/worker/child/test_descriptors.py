"""A program that a task starts can neither write to the child's pipes and claim table nor keep them open."""

import pytest

from tests.support.app.worker_tasks import list_inherited_descriptors
from tests.support.helpers import row
from tests.support.workers.processes import FreshWorker

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.linux]


@pytest.mark.parametrize("flags", [[], ["--preload"]], ids=["new interpreter", "fork"])
def test_a_program_inherits_only_the_standard_streams(start_worker, flags):
    result = list_inherited_descriptors.enqueue()

    assert start_worker("--burst", *flags, kind=FreshWorker).wait() == 0

    assert row(result.job_id, "return_value") == ([0, 1, 2],)
