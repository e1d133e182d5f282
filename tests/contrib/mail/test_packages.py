"""The app with the real Anymail and django-tenants. The project is in scenario.py."""

import json
import shutil
from base64 import b64decode

import pytest

from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project, new_database
from tests.support.repository.documents import ROOT

from .helpers import GONE

pytestmark = [pytest.mark.package, pytest.mark.django_db]


@pytest.fixture(scope="module")
def seen(tmp_path_factory, django_db_setup, django_db_blocker):
    tmp_path = tmp_path_factory.mktemp("anymail")
    shutil.copy(ROOT / "tests" / "contrib" / "mail" / "scenario.py", tmp_path)
    shutil.copytree(ROOT / "tests" / "integrations" / "tenant_site" / "customers", tmp_path / "customers")
    with django_db_blocker.unblock(), new_database("anymail") as (name, server):
        variables = {**server, "DATABASE_NAME": name, "no_proxy": "127.0.0.1"}
        project = Project(tmp_path, variables, programs_with("django-anymail", "django-tenants"))
        return json.loads(project.run("python", "scenario.py").splitlines()[-1])


def test_text_attachments_and_fail_silently_work_as_without_the_queue(seen):
    direct, queued = seen["silently"]
    number, requests = queued

    assert (queued, number, len(requests)) == (direct, 2, 2)
    assert "Café in Zürich" in b64decode(requests[0]["message"]["attachments"][0]["content"]).decode()


def test_fail_silently_drops_no_message_that_a_receiver_repairs(seen):
    direct, queued = seen["repaired"]

    assert (queued, len(queued[1])) == (direct, 3)


def test_a_message_that_the_receivers_leave_invalid_is_cancelled(seen):
    (_, direct), (_, queued) = seen["unrepaired"]

    assert (queued, len(queued)) == (direct, 2)
    assert seen["skipped"] == [
        ["cancelled", "Cancel: The message was skipped, because Anymail refuses it (AnymailInvalidAddress)."]
    ]


def test_a_message_is_retried_if_a_receiver_fails_before_it_could_repair_it(seen):
    assert seen["after_outage"] == "pending"


def test_a_tenants_message_reaches_a_provider_as_anymail_would_have_sent_it(seen):
    queued, requeued, direct = seen["requests"]
    assert queued == direct and queued["message"]["merge_vars"] and queued["message"]["images"]
    assert [each["email"] for each in requeued["message"]["to"]] == [GONE]
    assert [status for status, _ in seen["jobs"]] == ["failed", "cancelled"]
    assert f"Mandrill reports the status 'rejected' (for {GONE})" in seen["jobs"][0][1]
    assert (seen["before"], seen["is_refused"], seen["stored"], seen["schemas"][:3]) == (0, True, 0, ["blue"] * 3)
