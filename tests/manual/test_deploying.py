"""Deploying, cron mode, backups and uninstalling, with the commands of the pages on operations."""

import re
import shlex
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.projects.packages import FOLDER, install
from tests.support.repository.documents import DOCS, Procedure, block_with, blocks

from .shop import BURST, EACH_JOB_ONCE, FILES, QUEUE_FILES, QUEUE_OBJECTS, Shop

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.linux]

DEPLOYMENT = "operations/deployment.md"
RELEASE = """
@task
def announce():
    shop.note("release-%d")
"""
SLOW_CHILDREN = """
import os, sys

if "runworker" in sys.argv:
    os.environ["SUPERVISOR"] = str(os.getpid())
if os.environ.get("SUPERVISOR", str(os.getpid())) != str(os.getpid()):
    import shop
    shop.wait_for("children may start")
"""


def deploy_commands():
    return Procedure(DEPLOYMENT, "Deploy new code").code("doctor --tasks").splitlines()


def command_of_the_unit():
    unit = block_with(DEPLOYMENT, "[Service]").text
    return re.search(r"^ExecStart=/srv/mysite/.venv/bin/(.*)", unit, re.MULTILINE)[1]


def deploy(shop, worker):
    """Follow "Deploy new code". The stack *worker* takes the place of systemd."""
    for line in deploy_commands():
        if "systemctl restart" in line:
            worker.close()
            worker.enter_context(shop.service(command_of_the_unit()))
        elif "Repeat until it passes" in line:
            shop.wait(lambda line=line: shop.attempt(line)[0] == 0, line)
        else:
            shop.type(line)


def test_a_first_deploy_on_an_empty_database_and_a_later_one_run_each_job_once(tmp_path, empty_database):
    shop = Shop(tmp_path, empty_database)
    shop.write(FILES, QUEUE_FILES, {"shop/tasks.py": RELEASE % 1})
    once_per_deploy = Procedure("howto/startup.md", "Enqueue at startup")

    with ExitStack() as worker:
        deploy(shop, worker)
        shop.wait_until_planned("yearly")
        shop.shell("work.enqueue('failed'); work.using(run_after='1d').enqueue('delayed')")
        shop.wait(lambda: shop.sql("SELECT 1 FROM django_pgqueue_job WHERE status = 'failed'"), "the dead letter")
        shop.write({"shop/tasks.py": RELEASE % 2})
        shop.sql("""SELECT pgqueue_enqueue('shop.tasks.work', '["pending"]')""")
        shop.make_due("yearly")
        deploy(shop, worker)
        once_per_deploy.says("after all workers have restarted")
        shop.type(f"{once_per_deploy.code('pgqueue enqueue')} shop.tasks.announce")
        shop.resume_jobs()
        shop.wait_for_event("scheduled")
        shop.wait_until_done()

    assert shop.events() == {**EACH_JOB_ONCE, "scheduled": 1, "release-2": 1}


def test_a_project_adds_the_app_uninstalls_it_and_installs_it_again(tmp_path, empty_database):
    shop = Shop(tmp_path, empty_database)
    shop.write(FILES)
    shop.type("manage.py migrate")
    shop.sql("INSERT INTO shop_product (price) VALUES (1999)")
    shop.write(QUEUE_FILES)
    with ExitStack() as worker:
        deploy(shop, worker)
    shop.leave_jobs()
    steps = Procedure("operations/upgrading.md", "Uninstall")

    plan = shop.type(steps.code("zero --plan"))
    shop.type(steps.code("zero"))
    left = shop.sql(QUEUE_OBJECTS)
    with ExitStack() as worker:
        deploy(shop, worker)
        shop.sql("""SELECT pgqueue_enqueue('shop.tasks.work', '["again"]')""")
        shop.wait_until_done()

    assert set(re.findall(r"^(\w+)\.\d{4}_", plan, re.MULTILINE)) == {"django_pgqueue"}
    assert (left, shop.events()) == ([], {"again": 1})
    assert shop.sql("SELECT price FROM shop_product") == [(1999,)]


def test_a_deploy_stops_before_migrate_if_the_new_code_cannot_run_a_job(shop):
    shop.leave_jobs()
    shop.write({"shop/tasks.py": "del work"})

    status, output = shop.attempt(deploy_commands()[0])

    assert status == 1 and "shop.tasks.work" in output


def test_the_health_check_of_a_deploy_fails_until_the_children_have_started(shop):
    shop.configure(SLOW_CHILDREN)
    check = deploy_commands()[-1]
    procfile = block_with(DEPLOYMENT, "worker: python").text

    with shop.service(procfile.removeprefix("worker: ")):
        shop.wait(lambda: shop.sql("SELECT 1 FROM django_pgqueue_worker"), "the worker's first report")
        status, output = shop.attempt(check)
        shop.touch("children may start")
        shop.wait(lambda: shop.attempt(check)[0] == 0, "the check to pass")

    assert status == 1 and "is not ready yet" in output


def test_the_cron_line_works_in_a_bare_environment_and_mails_nothing(shop, tmp_path):
    steps = Procedure("operations/cron.md", "Cron mode")
    line = steps.code("runworker --burst").split(maxsplit=5)[5]
    form = steps.code("NAME=")
    variables = {**shop.variables, "SECRET_KEY": "a$b&c"}
    assignments = [form.replace("NAME", name).replace("value", value) for name, value in variables.items()]
    shop.write({"environment": "\n".join(assignments)})
    shop.configure("assert SECRET_KEY == 'a$b&c' or 'runworker' not in __import__('sys').argv")
    (tmp_path / ".venv").symlink_to(Path(sys.executable).parents[1])
    line = line.replace("/srv/mysite", shlex.quote(str(tmp_path))).replace("/etc/mysite/", "./")
    cron = ("env", "-i", "PATH=/usr/bin:/bin", f"HOME={tmp_path}", "/bin/sh", "-c", line)
    shop.leave_jobs()

    first_mail = shop.run(*cron)
    after_first_run = shop.events()
    shop.resume_jobs()
    shop.make_due("yearly")
    second_mail = shop.run(*cron)

    assert (first_mail, second_mail, after_first_run) == ("", "", {"pending": 1})
    assert shop.events() == {**EACH_JOB_ONCE, "scheduled": 1}


def test_a_backup_without_the_jobs_can_be_restored(shop, tmp_path, empty_database):
    shop.leave_jobs()
    flag = Procedure("operations/backups.md", "Make a backup").code("--exclude-table-data")
    restored = Shop(tmp_path, empty_database)

    shop.type(f"pg_dump {flag} | psql --set ON_ERROR_STOP=1 {empty_database['PGDATABASE']}")
    restored.sql("""SELECT pgqueue_enqueue('shop.tasks.work', '["new"]')""")
    restored.type(BURST)

    assert shop.events() == {"new": 1}


def test_the_settings_for_a_search_path_put_the_tables_into_that_schema(tmp_path, empty_database):
    shop = Shop(tmp_path, empty_database)
    shop.write(FILES, QUEUE_FILES)
    shop.sql("CREATE SCHEMA jobs")

    shop.configure(block_with("operations/tuning.md", "search_path").text)
    shop.type("manage.py migrate")
    shop.shell("work.enqueue('pending')")
    shop.type(BURST)

    assert shop.sql("SELECT status FROM jobs.django_pgqueue_job") == [("done",)]


def test_the_command_that_limits_memory_runs_jobs(shop):
    shop.shell("work.enqueue('pending')")

    shop.type(block_with("operations/tuning.md", "--max-memory").text.strip() + " --burst")

    assert shop.events() == {"pending": 1}


def test_the_settings_for_persistent_connections_pass_the_checks_and_run_jobs(shop):
    shop.configure(block_with("operations/tuning.md", "persistent").text)
    shop.shell("work.enqueue('pending')")

    shop.type(BURST)

    assert shop.sql("SELECT status FROM django_pgqueue_job") == [("done",)]


def test_the_settings_and_the_command_for_a_pooler_run_jobs_which_the_sql_views_count(shop):
    shop.configure(block_with("operations/pgbouncer.md", "REUSE_CONNECTIONS").text)
    shop.leave_jobs()
    shop.resume_jobs()

    shop.type(f"{block_with('operations/pgbouncer.md', '--max-connections').text.strip()} --burst")

    assert shop.events() == EACH_JOB_ONCE
    queues, ended = (shop.sql(block.text) for block in blocks(DOCS / "operations/monitoring.md", "sql"))
    assert [row for row in queues if any(row[1:])] == []
    assert [row[:5] for row in ended] == [("default", "shop.tasks.work", 3, 0, 0)]


@pytest.mark.package
def test_the_commands_for_upgrading_install_a_commit_with_the_same_version(tmp_path):
    """A package of one module stands in for this one, which takes longer to build."""
    programs = install(tmp_path / "venv", "pip")
    project = Shop(tmp_path / "repository", {"PIP_CACHE_DIR": str(FOLDER / "cache")}, programs)
    project.write({"pyproject.toml": '[project]\nname = "django-pgqueue-jobs"\nversion = "1"'})
    commit = "git add . && git -c user.name=Ada -c user.email=ada@example.com commit -qm Change && git rev-parse HEAD"
    commands = block_with("operations/upgrading.md", "pip install").text
    commands = commands.replace("https://example.com/django-pgqueue.git", f"file://localhost{project.directory}")
    project.type("git init -q")

    for code, lines in (("old", commands.splitlines()[0]), ("new", commands)):
        project.write({"release.py": f"CODE = {code!r}"})
        project.type(lines.replace("COMMIT", project.type(commit).split()[-1]))

    assert project.run("python", "-I", "-c", "import release; print(release.CODE)") == "new\n"
