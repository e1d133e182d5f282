"""
A new package is installed under a running worker, as docs/operations/upgrading.md describes: install, migrate, restart.

Until the restart, the supervisor runs the old release and starts each new child from the new files.
"""

import json
import os
import re
import select
from dataclasses import asdict
from signal import SIGKILL

import pytest

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.worker.ipc.protocol import (
    MAX_CLAIMS_PER_LINE,
    ClaimsLost,
    Retire,
    StartMessage,
    Stop,
    decode_command,
    encode_command,
)
from tests.support.helpers import sql, wait_until, worker_config
from tests.support.old_workers import Parcel
from tests.support.probes import free_port, probe
from tests.support.releases import RELEASES

from .conftest import release_case

MAX_JOBS = 3
LAST_RELEASE = [*RELEASES][-1]


def is_alone(children):
    return children if len(children) == 1 else None


@pytest.mark.history
@pytest.mark.parametrize("release", [release_case(release) for release in RELEASES])
def test_a_released_supervisor_runs_children_of_the_current_package(site, start_worker, release):
    site.install(release)
    site.migrate()
    worker = start_worker("--concurrency", "1", "--max-jobs", str(MAX_JOBS), **site.environment).wait_ready()
    parcel = Parcel(site)
    parcel.wait_for("running", 1)

    site.install()
    for step in ("before the tables are migrated", "after"):
        if step == "after":
            parcel = Parcel(site)
            parcel.wait_for("running", 1)
        [child] = wait_until(lambda: is_alone(worker.children()), "the worker to have one child")
        parcel.wait_for_task(child)

        os.kill(child, SIGKILL)

        if step != "after":
            worker.wait_for_log("tables are not ready .* Run 'manage.py migrate'")
            site.migrate()
        parcel.wait_for("running", 2)
        parcel.wait_for_renewal()
        parcel.let_in()
        parcel.wait_for("done", 2)
        for _ in range(MAX_JOBS):  # more than its child has left
            parcel = Parcel(site)
            parcel.let_in()
            parcel.wait_for("done", 1)
    assert worker.stop() == 0
    assert worker.log.count("ERROR") == 2, worker.log  # the two that were killed


@pytest.mark.history
@pytest.mark.linux
@pytest.mark.parametrize("preload", ["--preload", "--preload all"])
@pytest.mark.parametrize(("first", "other"), [(None, LAST_RELEASE), (LAST_RELEASE, None)])
def test_a_preloading_supervisor_survives_a_rollback_and_an_upgrade(site, start_worker, preload, first, other):
    def run_jobs_in_new_children():
        for _ in range(2):
            parcel = Parcel(site)
            parcel.let_in()
            parcel.wait_for("done", 1)

    site.install()
    site.migrate()
    site.install(first)
    port = free_port()
    flags = f"{preload} --health-port {port} --concurrency 1 --max-jobs 1"
    worker = start_worker(*flags.split(), **site.environment).wait_ready()
    assert not worker.warnings

    for release in (other, first):
        site.install(release)
        run_jobs_in_new_children()
        server = int(re.findall(r"Fork server (\d+) has imported", worker.log)[-1])
        wait_until(
            lambda: worker.log.count("is ready") > sql(site.database, "SELECT count(*) FROM django_pgqueue_job")[0][0]
        )
        os.kill(server, SIGKILL)  # The next one imports the installed files.
        worker.wait_for_log(f"Fork server {server} died")
        run_jobs_in_new_children()
        assert probe(port, "/ready") == 200

    assert worker.stop() == 0
    assert worker.log.count("has imported the project") == 3 and "ERROR" not in worker.log


# ---- the pipe protocol across releases


def test_a_child_reads_the_start_message_of_the_first_release():
    first_release = {
        **{"config": worker_config().to_json(), "owner": "web-1:17:a", "application_name": "pgqueue child 17"},
        **{"holdings": 3, "voice": 4, "wake_pipe": 5, "python_path": None},
    }

    message = StartMessage.from_line(json.dumps(first_release))

    assert message == StartMessage(worker_config(), "web-1:17:a", "pgqueue child 17", 3, 4, 5, None, vital_signs=8)


def test_a_child_ignores_unknown_fields_and_commands():
    config = {**asdict(worker_config()), "mood": "good"}
    message = StartMessage(worker_config(), "web-1:17:a", "pgqueue child 17", 3, 4, 5, None, vital_signs=12)
    line = {**json.loads(message.to_line()), "config": json.dumps(config), "weather": "fine"}

    assert StartMessage.from_line(json.dumps(line)) == message
    assert decode_command('{"word": "sing", "song": "a merry one"}\n') is None


@pytest.mark.parametrize(
    "command", [Stop(2.5), Retire(), ClaimsLost([Claim(1, 2)]), ClaimsLost([Claim(1, 2)], are_cancelled=True)]
)
def test_a_command_survives_a_round_trip(command):
    assert decode_command(encode_command(command).decode()) == command


def test_a_line_with_the_largest_claims_fits_into_a_pipe_at_once():
    claims = [Claim(2**63 - 1, 2**63 - 1)] * MAX_CLAIMS_PER_LINE

    assert len(encode_command(ClaimsLost(claims, are_cancelled=True))) <= select.PIPE_BUF
