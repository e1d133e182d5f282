"""The admin for effects: listing those in doubt and recording their outcome."""

import json

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import CommandError
from django.db import connection
from django.urls import reverse

from django_pgqueue import Fail, once
from django_pgqueue.admin.effects import OutcomeForm
from django_pgqueue.db.effects import Execution, begin
from django_pgqueue.models import Effect, Job
from django_pgqueue.models.effects import record_outcome
from tests.support.admin import pages as admin_pages
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import messages_of, text_of
from tests.support.features.effects import Gateway, run_attempt, run_next_attempt
from tests.support.helpers import row
from tests.support.jobs import NOON, make_job

LIST = reverse("admin:django_pgqueue_effect_changelist")
pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]


def page_of(key="charge"):
    return reverse("admin:django_pgqueue_effect_change", args=[Effect.objects.get(key=key).pk])


def answer(client, answer, result="null", key="charge", **changes):
    values = {"answer": answer, "result": result, "seen": Effect.objects.get(key=key).token, **changes}
    return client.post(page_of(key), values, follow=True)


def held_job(gateway):
    """Create a job that is held because its charge timed out."""
    job_id, _ = run_attempt(lambda: once("charge", gateway.charge, unknown="hold")["id"])
    run_next_attempt(job_id)
    assert row(job_id, "status") == ("held",)
    return job_id


def test_recording_happened_resumes_job_with_result(admin):
    gateway = Gateway(TimeoutError("no answer"))
    job_id = held_job(gateway)
    assert "unknown" in text_of(admin.get(LIST)) and "TimeoutError: no answer" in text_of(admin.get(LIST))

    response = submit_form(admin.get(page_of()), answer="happened", result='{"id": 102}')

    assert messages_of(response) == [
        ("success", "The outcome was recorded. Jobs that were held for this effect will resume.")
    ]
    assert run_next_attempt(job_id).result == "102"
    assert gateway.calls == 1
    assert LogEntry.objects.get().get_change_message() == "It happened"
    assert "charge" not in text_of(admin.get(LIST, {})).partition("0 effects")[0].partition("search")[2]


def test_recording_not_happened_repeats_effect(admin):
    gateway = Gateway(TimeoutError("no answer"))
    job_id = held_job(gateway)

    answer(admin, "not happened")

    assert (run_next_attempt(job_id).result, gateway.calls) == ("2", 2)


@pytest.mark.parametrize("result", ["{", '"\\u0000"', "[" * 101 + "]" * 101])
def test_unstorable_result_is_rejected(admin, result):
    held_job(Gateway(TimeoutError()))

    response = answer(admin, "happened", result)

    assert response.context["adminform"].errors["result"]
    assert Effect.objects.get().status == "unknown"


def test_stale_form_is_not_recorded(admin):
    held_job(Gateway(TimeoutError()))

    response = answer(admin, "happened", "1", seen="another")

    assert "restarted in the meantime. Check it again. Your answer was not recorded." in messages_of(response)[0][1]
    assert (Effect.objects.get().status, LogEntry.objects.count()) == ("unknown", 0)


@pytest.mark.parametrize("is_simultaneous", [False, True])
@pytest.mark.parametrize(("happened", "label"), [(True, "It happened"), (False, "It did not happen")])
def test_a_second_operator_learns_the_first_answer(admin, monkeypatch, happened, label, is_simultaneous):
    held_job(Gateway(TimeoutError()))
    page, effect = admin.get(page_of()), Effect.objects.get()

    def answer_first(form=None):
        record_outcome(effect, effect.token, happened=happened, result=1)

    monkeypatch.setattr(OutcomeForm, "clean", answer_first) if is_simultaneous else answer_first()

    response = submit_form(page, answer="happened", result="2")

    [(level, text)] = messages_of(response)
    assert (level, text.endswith("Your answer was not recorded.")) == ("warning", True)
    assert f"already answered with “{label}”" in text
    assert [each.result for each in Effect.objects.filter(key="charge")] == [1] * happened
    assert not LogEntry.objects.exists()


def test_an_old_link_to_an_effect_that_did_not_happen_says_so(admin, viewer):
    held_job(Gateway(TimeoutError()))
    url = page_of()
    answer(admin, "not happened")

    assert "already answered with “It did not happen”" in messages_of(admin.get(url, follow=True))[-1][1]
    assert viewer.get(url).status_code == 403


def test_unstored_effect_accepts_only_a_result(admin):
    with pytest.raises(Exception, match="cannot be stored"):
        once("charge", Gateway(object()).charge)
    assert "It did not happen" not in text_of(admin.get(page_of()))
    assert answer(admin, "not happened").context["adminform"].errors["answer"]

    answer(admin, "happened", '"ch_102"')

    assert once("charge", print) == "ch_102"


def test_running_and_completed_effects_are_read_only(admin):
    begin(connection, Execution("charge", "a", None), None)
    assert "in progress" in text_of(admin.get(LIST))
    assert "Did the effect happen?" not in text_of(admin.get(page_of()))

    once("done", Gateway().charge)

    assert "4200" in text_of(admin.get(page_of("done")))
    assert "done" not in Effect.objects.exclude(status="happened").values_list("key", flat=True)
    assert "1 effect" in text_of(admin.get(LIST, {"q": " done "}))
    for key in ("charge", "done"):
        assert messages_of(answer(admin, "not happened", key=key))[0][1].endswith("Your answer was not recorded.")
    assert Effect.objects.count() == 2


def test_viewing_and_recording_require_permissions(make_staff, viewer):
    held_job(Gateway(TimeoutError()))
    reader = make_staff("view_effect")

    assert viewer.get(LIST).status_code == 403
    assert "Outcome" not in text_of(reader.get(page_of()))
    assert reader.post(page_of(), {"answer": "happened"}).status_code == 403
    assert messages_of(answer(make_staff("answer_effect"), "not happened"))[0][0] == "success"


def test_effect_content_is_escaped(admin):
    with pytest.raises(ValueError, match="script"):
        once("<script>alert(1)</script>", Gateway(ValueError("<script>alert(2)</script>")).charge)

    for page in (LIST, page_of("<script>alert(1)</script>")):
        assert "<script>alert" not in admin.get(page).content.decode()


def test_held_job_links_to_its_effect_instead_of_offering_to_unhold(admin, pgqueue):
    job = Job.objects.get(pk=held_job(Gateway(TimeoutError())))
    effect = Effect.objects.get()

    page = text_of(admin.get(admin_pages.page_of(job)))

    assert f'outcome of effect <a href="{page_of()}">{effect.pk}</a> is recorded' in page
    assert "unhold" not in admin_pages.page_actions(admin, job)
    assert f"outcome of effect {effect.pk} is recorded" in pgqueue("show", job.pk)


def effects_of(job, *keys):
    return [Effect.objects.create(key=key, token=key, status="unknown", held_jobs=[job.pk]) for key in keys]


def test_the_effect_of_a_failed_job_is_found_and_answered_like_that_of_a_held_one(admin):
    job = make_job("failed")
    [effect] = effects_of(job, "charge")
    holding = admin.get(LIST, {"holding": "1"})

    page = admin.get(admin.get(admin_pages.page_of(job)).context["outcome_url"])

    assert (admin_pages.shown_ids(holding), "1 job has failed" in text_of(holding)) == ([effect.pk], True)
    assert admin_pages.facts_of(text_of(page), "details")["Failed jobs"] == f"job {job.pk}"
    assert "1 job has failed. Record the outcome before" in text_of(page) and "is held" not in text_of(page)
    assert messages_of(submit_form(page, answer="not happened")) == [
        ("success", f"The outcome was recorded. Job {job.pk} has failed, so it runs again only if you requeue it.")
    ]
    assert admin.get(admin_pages.page_of(job)).context["outcome_url"] is None


@pytest.mark.parametrize("status", ["held", "failed"])
def test_a_job_with_several_effects_links_to_the_list_of_those_in_doubt(admin, status):
    job = make_job(status)
    first, second, answered = effects_of(job, "a", "b", "c")
    effects_of(make_job(status), "of another job")
    Effect.objects.filter(pk=answered.pk).update(status="happened")

    url = admin.get(admin_pages.page_of(job)).context["outcome_url"]

    assert admin_pages.shown_ids(admin.get(url)) == [second.pk, first.pk]


def test_answering_several_effects_says_how_many_jobs_need_a_requeue(admin):
    ids = [effects_of(make_job("failed"), key)[0].pk for key in "ab"]
    page = admin.post(LIST, {"action": "answer_selected", "_selected_action": ids, "index": 0})

    [(_, text)] = messages_of(submit_form(page, answer="happened"))

    assert text == "2 outcomes were recorded. 2 jobs have failed, so they run again only if you requeue them."


@pytest.fixture
def in_doubt():
    """Three effects that each hold a job, and one whose job was cancelled since."""
    jobs = [make_job(status) for status in ("held", "held", "held", "cancelled")]
    return [
        Effect.objects.create(key=f"k{job.pk}", token=f"t{job.pk}", status="unknown", job_id=job.pk, held_jobs=[job.pk])
        for job in jobs
    ]


def test_effects_that_hold_jobs_are_answered_together(admin, in_doubt):
    holding, data = f"{LIST}?holding=1", {"action": "answer_selected", "_selected_action": [0], "select_across": "1"}
    assert admin_pages.shown_ids(admin.get(holding)) == [effect.pk for effect in in_doubt[2::-1]]
    page = admin.post(holding, data | {"index": 0})
    Effect.objects.filter(pk=in_doubt[0].pk).update(token="restarted")

    response = submit_form(page, answer="happened", result="7")

    assert [text[:28] for _, text in messages_of(response)] == [
        "2 outcomes were recorded.",
        "1 effect was skipped because",
    ]
    assert [Effect.objects.get(pk=effect.pk).result for effect in in_doubt] == [None, 7, 7, None]
    assert (Job.objects.filter(status="pending").count(), LogEntry.objects.count()) == (2, 2)


def test_only_the_selected_effects_that_are_in_doubt_are_answered(admin, in_doubt, monkeypatch):
    monkeypatch.setattr("django_pgqueue.admin.effects.MAX_ANSWERED", 2)
    begin(connection, Execution("running", "a", None), None)
    selected = [in_doubt[2].pk, Effect.objects.get(key="running").pk]
    page = admin.post(LIST, {"action": "answer_selected", "_selected_action": selected, "index": 0})
    assert page.context["effects"] == [in_doubt[2]]

    submit_form(page, answer="happened", result="7")

    assert Effect.objects.exclude(token="").get(status="happened") == in_doubt[2]


def test_a_page_links_to_the_jobs_that_its_effect_still_holds(admin, in_doubt):
    effect, second, _, cancelled = in_doubt
    held = [each.job_id for each in (effect, second, cancelled)]
    Effect.objects.filter(pk=effect.pk).update(held_jobs=held, ended_at=NOON)

    page = text_of(admin.get(page_of(effect.key)))

    facts = admin_pages.facts_of(page, "details")
    assert list(facts) == ["ID", "Job", "Held jobs", "Started", "Finished"]
    assert (facts["Job"], facts["Held jobs"]) == (f"job {held[0]}", f"job {held[0]} , job {held[1]}")
    assert f'"pgqueue-call">{effect.key}<' in page and "pgqueue-result" not in page


def test_the_list_shows_each_state_and_what_became_of_the_jobs(admin, in_doubt):
    Effect.objects.filter(pk=in_doubt[0].pk).update(status="begun")
    Effect.objects.filter(pk=in_doubt[1].pk).update(status="unstored")
    Job.objects.filter(pk=in_doubt[3].job_id).delete()

    page = text_of(admin.get(LIST))

    assert [page.count(text) for text in (">unknown<", "holds 1 job", "holds 0", "(job deleted)")] == [3, 3, 0, 1]


def test_effects_are_answered_from_the_shell(pgqueue, in_doubt):
    first = in_doubt[0]
    assert len(pgqueue("effects", "--holding").splitlines()) == 4
    assert pgqueue("effects", "--holding", "--not-happened", "--dry-run").endswith("nothing was changed: 3 recorded\n")
    with pytest.raises(CommandError, match="Specify effect IDs"):
        pgqueue("effects", "--happened")

    assert pgqueue("effects", first.pk, "--happened", "--result", '"ch_1"') == "1 recorded\n"
    assert pgqueue("effects", first.pk, "--not-happened", code=1).startswith("0 recorded, 1 skipped")
    assert pgqueue("effects", "--holding", "--not-happened") == "2 recorded\n"

    assert (once(first.key, print), Effect.objects.count()) == ("ch_1", 2)
    assert Job.objects.filter(status="pending").count() == 3


@pytest.mark.parametrize(("flags", "listed", "answered"), [([], 2, 3), (["--limit", "1"], 1, 1)])
def test_only_an_explicit_limit_applies_to_an_answer(pgqueue, in_doubt, monkeypatch, flags, listed, answered):
    monkeypatch.setattr("django_pgqueue.management.subcommands.effects.SHOWN_EFFECTS", 2)
    assert len(pgqueue("effects", "--holding", *flags).splitlines()[1:]) == listed
    assert f"Showing the newest {listed}." in pgqueue.errors

    output = pgqueue("effects", "--holding", "--happened", "--json", *flags)

    assert json.loads(output) == {"recorded": [each.pk for each in in_doubt[2::-1][:answered]], "skipped": 0}
    assert Job.objects.filter(status="pending").count() == answered


def test_the_shell_lists_each_state_and_answers_only_what_is_in_doubt(pgqueue):
    assert (pgqueue("effects"), pgqueue.errors) == ("", "No matching effects.\n")
    held = make_job("held").pk
    begin(connection, Execution("running", "a", None), None)
    for status in ("happened", "unstored", "begun"):
        Effect.objects.create(key=status, token="t", status=status, job_id=held, held_jobs=[held])
    abandoned = Effect.objects.get(key="begun")

    rows = json.loads(pgqueue("effects", "--json"))
    answer = ["--not-happened", "--dry-run", "--json"]

    assert [(each["state"], each["held"]) for each in rows] == [("unknown", 1), ("unstored", 1), ("in progress", 0)]
    assert " ".join(rows[0]) == "id key job_id result error began_at ended_at state held failed"
    assert pgqueue("effects").splitlines()[1].split()[:4] == [str(abandoned.pk), "unknown", str(held), "1"]
    planned = {"recorded": [abandoned.pk], "dry_run": True}
    assert json.loads(pgqueue("effects", "--holding", *answer)) == planned | {"skipped": 1}
    assert json.loads(pgqueue("effects", 0, *(each["id"] for each in rows), *answer, code=1)) == planned | {
        "skipped": 3
    }


@pytest.mark.parametrize("flags", [["--not-happened", "--result=0"], ["--happened", '--result="\\u0000"']])
def test_the_shell_refuses_a_result_that_it_would_not_store(pgqueue, in_doubt, flags):
    with pytest.raises(CommandError, match=r"requires --happened|NUL"):
        pgqueue("effects", "--holding", *flags)

    assert Job.objects.filter(status="held").count() == 3


def test_the_action_answers_more_effects_than_it_shows_but_none_that_it_has_not_counted(admin, in_doubt, monkeypatch):
    monkeypatch.setattr("django_pgqueue.admin.effects.SHOWN_EFFECTS", 1)
    monkeypatch.setattr("django_pgqueue.admin.effects.MAX_ANSWERED", 3)
    data = {"action": "answer_selected", "_selected_action": [0], "select_across": "1"}
    context = admin.post(LIST, data | {"index": 0}).context

    admin.post(LIST, data | {"seen": context["form"]["seen"].value(), "answer": "not happened"})

    assert (context["count"], context["effects"]) == (3, in_doubt[:1])
    assert list(Effect.objects.all()) == in_doubt[3:]


@pytest.mark.parametrize(("limit", "has_more"), [(3, True), (4, False)])
def test_the_confirmation_says_if_effects_remain(admin, in_doubt, monkeypatch, limit, has_more):
    monkeypatch.setattr("django_pgqueue.admin.effects.MAX_ANSWERED", limit)

    page = admin.post(LIST, {"action": "answer_selected", "_selected_action": [0], "select_across": "1", "index": 0})

    assert (f"Only the first {limit} effects are included." in page.content.decode()) == has_more
    assert page.context["count"] == limit


class TestAJobThatFailsForAnUnknownOutcome:
    @pytest.fixture
    def charge(self):
        gateway = Gateway(TimeoutError("no answer"))
        return lambda: once("charge", gateway.charge, unknown="fail")

    def begin(self, charge):
        """Run a job that leaves the outcome unknown, and isn't retried."""
        job_id, _ = run_attempt(charge)
        Job.objects.get(pk=job_id).cancel()
        return job_id

    def is_listed(self, client, **query):
        return page_of() in text_of(client.get(LIST, query))

    def test_its_effect_is_holding_jobs_until_it_is_answered(self, admin, charge, pgqueue):
        job_id, _ = run_attempt(charge)
        assert not self.is_listed(admin, holding=1)

        run_next_attempt(job_id)

        assert "1 job has failed" in text_of(admin.get(LIST, {"holding": 1}))
        assert [each["failed"] for each in json.loads(pgqueue("effects", "--holding", "--json"))] == [1]
        answer(admin, "happened")
        assert (self.is_listed(admin, holding=1), row(job_id, "status")) == (False, ("failed",))

    @pytest.mark.parametrize("prefix", ["#", ""])
    def test_a_search_finds_it_by_the_job_that_began_it_or_failed_for_it(self, admin, charge, prefix):
        began, failed = self.begin(charge), run_attempt(charge)[0]

        found = [self.is_listed(admin, q=f"{prefix}{job_id}") for job_id in (began, failed, make_job("failed").pk)]

        assert found == [True, True, False]

    def test_jobs_that_catch_the_failure_need_no_answer_and_do_not_accumulate(self, admin, charge):
        def catch():
            with pytest.raises(Fail):
                charge()

        self.begin(charge)
        failed, _ = run_attempt(charge)

        run_attempt(catch)
        run_attempt(lambda: catch() or 1 / 0)  # Listed, this job couldn't expire.

        assert Effect.objects.get().held_jobs == [failed]
        Job.objects.get(pk=failed).discard()
        assert not self.is_listed(admin, holding=1)
