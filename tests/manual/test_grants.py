"""A restricted role with exactly the grants of the page on security can do everything that a project does."""

import re

import pytest

from tests.support.repository.documents import DOCS, blocks

from .shop import BRIDGE_FILES, CELERY_FILES, EACH_JOB_ONCE, MAIL_FILES, Shop

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.linux]

TASKS = """
from django_pgqueue import Quota, consume_once

@task(order_key="{name}", rate_limit="100/s")
def ordered(name):
    Quota("api", "100/s").acquire()
    with consume_once(name, consumer="shop"):
        once(name, shop.note, name)

@task(job_key="sync", if_exists="replace")
def sync(name):
    if name == "first":
        sync.enqueue("deferred")
    shop.note(name)
"""
ENQUEUE = """
from django.db import connection

work.using(depends_on=ordered.enqueue("ordered")).enqueue("dependent")
sync.enqueue("first")
legacy.delay("celery")
mail("mail")
legacy.apply_async(["revoked"]).revoke()
connection.cursor().execute('''SELECT pgqueue_enqueue('shop.tasks.work', '["sql"]')''')
"""
OPERATE = """
from django.core.management import call_command

call_command("pgqueue", "pause-task", "shop.tasks.work")
call_command("pgqueue", "resume-task", "shop.tasks.work")
for words in ("stats", "list", "effects", "schedules", "prune --status done,cancelled --older-than 0s", "doctor"):
    call_command("pgqueue", *words.split())
call_command("pgqueue_health")
"""
OTHERS = {"ordered", "dependent", "first", "deferred", "celery", "mail", "sql", "scheduled"}


def command_of_the_containers():
    files = [block.text for block in blocks(DOCS / "operations/deployment.md", "yaml")]
    [command] = {re.search(r"- (until .*)", text)[1] for text in files}
    return command


@pytest.mark.parametrize("revokes_execute", [False, True])
def test_the_grants_are_enough_for_a_container_every_kind_of_job_and_the_commands(
    app_role, shop, tmp_path, capfd, revokes_execute
):
    shop.write(CELERY_FILES, BRIDGE_FILES, MAIL_FILES, {"shop/tasks.py": TASKS})
    if revokes_execute:
        shop.sql("REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA public FROM PUBLIC")
    for block in blocks(DOCS / "operations/security.md", "text"):
        if revokes_execute or "GRANT EXECUTE" not in block.text:
            shop.sql(block.text.replace("TO app;", f"TO {app_role};"))
    app = Shop(tmp_path, {**shop.variables, "PGUSER": app_role})
    app.type("manage.py migrate --check")
    app.leave_jobs()
    app.resume_jobs()
    app.shell(ENQUEUE)

    with app.running("sh", "-c", f"{command_of_the_containers()} --concurrency 1") as worker:
        shop.wait_until_planned("yearly")
        shop.make_due("yearly")
        shop.wait(lambda: {*OTHERS, *EACH_JOB_ONCE} <= shop.events().keys(), "every job")
        shop.wait(lambda: not shop.sql("SELECT 1 FROM django_pgqueue_job WHERE finished_at IS NULL"), "their outcomes")
        output = app.shell(OPERATE)

    assert worker.returncode == 0
    assert shop.events() == {**EACH_JOB_ONCE, **dict.fromkeys(OTHERS, 1)}
    assert shop.sql("SELECT id FROM django_pgqueue_job") == []
    assert not re.search("privilege|permission denied", output + capfd.readouterr().err)
