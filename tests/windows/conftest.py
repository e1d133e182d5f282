"""
The tests for Windows. They use the installed package, and the server that libpq's environment variables name.

Run them in a virtual environment with ``pytest tests/windows``, as the GitHub workflow does.
"""

import ctypes
import os
import shutil
from pathlib import Path

import django
import psycopg
import pytest
from console import Command, wait_until
from django.core.management import call_command
from django.db import connection

SESSIONS = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND application_name ~ 'pgq'"


def pytest_configure():
    os.environ.update(DJANGO_SETTINGS_MODULE="settings", PYTHONIOENCODING="cp1252")
    ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)  # A CI runner may ignore Ctrl-C, which is inherited.
    django.setup()


@pytest.fixture(scope="session", autouse=True)
def _database():
    name = connection.settings_dict["NAME"]
    with psycopg.connect(dbname="postgres", autocommit=True) as server:
        server.execute(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")
        server.execute(f"CREATE DATABASE {name} ENCODING 'UTF8' LOCALE 'C' TEMPLATE template0")
    call_command("migrate", verbosity=0)
    connection.cursor().execute("CREATE TABLE mark (id serial, note text)")


@pytest.fixture(autouse=True)
def _empty_tables():
    yield
    call_command("flush", interactive=False)
    connection.cursor().execute("TRUNCATE mark")


@pytest.fixture
def site(tmp_path):
    source = Path(__file__).with_name("site")
    return shutil.copytree(source, tmp_path / "Łódź site")


@pytest.fixture
def manage(site, tmp_path, request):
    """Return a function that starts a `Command`. Afterward, each is killed, which must leave no process connected."""
    started = []

    def start(*arguments):
        started.append(Command(site, tmp_path / f"{len(started)}.log", arguments))
        return started[-1]

    def is_a_process_connected():
        return any(each.has_processes() for each in started) and connection.cursor().execute(SESSIONS).fetchall()

    failures = request.session.testsfailed
    yield start
    for command in started:
        command.process.kill()
        if request.session.testsfailed > failures:
            command.kill_all()
        print(command.log)
    try:
        wait_until(lambda: not is_a_process_connected())
    finally:  # A worker that is left would run the next test's jobs, and a session could hold locks.
        for command in started:
            command.kill_all()
        connection.cursor().execute(f"SELECT pg_terminate_backend(pid) FROM ({SESSIONS}) AS remaining")
