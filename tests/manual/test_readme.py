"""The README's examples work as they are written, and its figures are those of the manual."""

import inspect
import re
from datetime import timedelta
from unittest import mock

import pytest

from django_pgqueue import schedule
from django_pgqueue.models import Job
from django_pgqueue.schedules import declared
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.features.limits import admit
from tests.support.projects.project import Project, follow, new_database
from tests.support.repository.documents import DOCS, ROOT, block_with, blocks, code, rows, section
from tests.support.repository.examples import shop as shop

README = ROOT / "README.md"
# The code in each row of the table of options, by the text of the row's link.
OPTIONS = {goal[1:].partition("]")[0]: code(cell)[0] for goal, cell in rows(section(README, "What a task can do"))}
[DEFINITION] = [block.text for block in blocks(README) if block.file_name == "shop/tasks.py"]
# What the README expects of the reader's project.
SETTINGS = """
INSTALLED_APPS += ["shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": %r}}
"""


@pytest.mark.system
@pytest.mark.django_db
def test_the_example_runs_in_a_new_project(tmp_path):
    task, call, settings = blocks(README, "python")
    migrate, runworker = blocks(README, "sh")[-1].text.splitlines()
    with new_database("readme") as (name, server):
        project = Project(tmp_path, {**server, "PYTHONPATH": str(ROOT)})
        project.run("bash", "-c", "python -m django startproject mysite . && python manage.py startapp shop")
        with (tmp_path / "mysite/settings.py").open("a") as file:
            file.write(SETTINGS % name)

        follow(settings, project, name)
        follow(task, project, name)
        project.run("bash", "-c", migrate)
        project.run("python", "manage.py", "shell", "-c", call.text)
        output = project.run("bash", "-c", runworker.replace("runworker", "runworker --burst"))

    assert "Copying user 1 to the CRM." in output


@pytest.mark.django_db
class TestOptions:
    given = (("tasks", DEFINITION),)

    @pytest.fixture
    def define(self, shop):
        """Return a function that defines the README's task with other decorators."""

        def define(decorators):
            shop.tasks.schedule = schedule
            exec(DEFINITION.replace("@task", decorators), vars(shop.tasks))
            return shop.tasks.sync_user

        with mock.patch.dict(declared):
            yield define

    def test_every_row_has_a_test(self):
        assert set(re.findall(r'OPTIONS\["(.+?)"\]', inspect.getsource(inspect.getmodule(self)))) == set(OPTIONS)

    def test_a_failing_job_is_retried_five_minutes_apart(self, shop, define):
        define(OPTIONS["Retry after an error"]).enqueue(7)
        shop.tasks.print = mock.Mock(side_effect=OSError)

        assert [len(advance_time(time)) for time in ("4m", "3m")] == [1, 1]
        assert Job.objects.get().max_attempts == 10

    def test_a_dead_letter_runs_its_handler(self, shop, define):
        exec("@task\ndef flag_user(user_id): return f'flagged {user_id}'", vars(shop.tasks))
        define(OPTIONS["React to a final failure"]).using(max_attempts=1).enqueue(7)
        shop.tasks.print = mock.Mock(side_effect=OSError)

        assert run_jobs()[-1].return_value == "flagged 7"

    def test_a_batch_is_cancelled_through_its_summary(self, shop):
        rows = shop.tasks.sync_user.enqueue_many([[1], [2]])
        summary = shop.tasks.sync_user.using(depends_on=rows, on_dependency_failure="run").enqueue(7)

        exec(OPTIONS["Count, cancel or retry a batch"], {"summary": summary})

        assert [each.args for each in run_jobs()] == [[7]]

    def test_a_delayed_job_runs_after_two_days(self, shop):
        exec(OPTIONS["Run later"], vars(shop.tasks))

        assert [len(advance_time(time)) for time in ("47h", "2h")] == [0, 1]

    def test_a_schedule_runs_daily(self, define, settings):
        settings.TIME_ZONE = "UTC"
        task = define(OPTIONS["Run every night"] + "\n@task")

        results = advance_time("2d", schedules=[task], raise_errors=True)

        assert [result.args for result in results] == [[7], [7]]

    def test_the_task_gets_a_timeout(self, define):
        assert define(OPTIONS["Stop a task that hangs"]).timeout == 60

    def test_a_duplicate_is_dropped(self, define):
        task = define(OPTIONS["Drop duplicates"])

        assert [task.enqueue(user_id).created for user_id in (7, 7, 8)] == [True, False, True]

    def test_a_job_waits_only_for_its_own_users_retry(self, shop, define):
        first, _, other = define(OPTIONS["Keep each user's jobs in order"]).enqueue_many([[7], [7], [8]])
        shop.tasks.print = mock.Mock(side_effect=OSError)

        assert {result.id for result in run_jobs()} == {first, other}

    def test_three_jobs_per_user_can_start(self, define):
        define(OPTIONS["Run three jobs at a time per user"]).enqueue_many([[7]] * 4 + [[8]])

        assert sorted(job.args for job in startable_jobs()) == ["[7]", "[7]", "[7]", "[8]"]

    def test_ten_jobs_can_start_at_once(self, define):
        define(OPTIONS["Stay below a rate limit"]).enqueue_many([[user_id] for user_id in range(11)])

        assert len(startable_jobs()) == 10

    def test_a_job_runs_after_its_dependency(self, shop):
        result = shop.tasks.sync_user.using(run_after=timedelta(hours=1)).enqueue(1)
        exec(OPTIONS["Wait for other jobs"], {**vars(shop.tasks), "result": result})

        assert [each.args for each in advance_time("2h")] == [[1], [7]]

    def test_the_email_backend_is_the_one_in_the_tested_guide(self):
        setting = "EMAIL_BACKEND = " + OPTIONS["Send email in the background"]

        assert setting in block_with("howto/email.md", "EMAIL_BACKEND").text


def startable_jobs():
    admit()
    return Job.objects.claim("reader", limit=100)


def test_the_figures_are_those_of_the_performance_page():
    orm = medians("ORM tasks")
    defaults = {
        "django_pgqueue,": orm["django_pgqueue, one process"][2],
        "Celery,": orm["Celery, prefork"][0],
    }
    text = section(README, "Performance")

    assert [[int(cell.replace(",", "")) for cell in cells[1:3]] for cells in rows(text)] == [
        [default, max(max(rates) for name, rates in orm.items() if name.startswith(system))]
        for system, default in defaults.items()
    ]
    assert f"runs {orm['Celery bridge, a process per slot'][0]:.0f} times a second" in text


def medians(title):
    """Return the figures of each system in a table of the performance page, without ranges and empty cells."""
    table = rows(section(DOCS / "topics/performance.md", title))
    return {system: [float(cell.split()[0].replace(",", "")) for cell in cells if cell] for system, *cells in table}
