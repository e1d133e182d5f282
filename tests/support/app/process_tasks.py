"""Tasks for real workers that look at, or change, the state of their process."""

import asyncio
import ctypes
import logging
import os
import signal
import subprocess
import threading
import time

from django.core.management import call_command
from django.core.management.commands import flush

from django_pgqueue import consume_once, once, task

from .models import Mark

logger = logging.getLogger(__name__)

ALL_SIGNALS = sorted(signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP})


@task
def report_signals():
    return {
        "is_main_thread": threading.current_thread() is threading.main_thread(),
        "handlers": [repr(signal.getsignal(number)) for number in ALL_SIGNALS],
        "alarm": signal.getitimer(signal.ITIMER_REAL),
        "mask": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
        "pid": os.getpid(),
    }


@task
def change_signals():
    for number in ALL_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    signal.alarm(600)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGURG])


@task(max_attempts=1)
def ignore_signals_and_sleep(note):
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGALRM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    Mark.objects.create(note=note)
    try:
        time.sleep(3_600)
    finally:
        Mark.objects.create(note=f"{note} ended")


@task(max_attempts=1)
def raise_keyboard_interrupt():
    raise KeyboardInterrupt


@task
def stop_at_breakpoint():
    breakpoint()


@task(max_attempts=1)
def log_and_fail(text):
    logger.warning("Working on %s.", text)
    raise ValueError(text)


@task(takes_context=True)
def report_progress_and_sleep(context):
    context.progress(1, 3)
    context.progress(2, 3, "second")
    time.sleep(3_600)


@task
def hold_the_interpreter(note):
    Mark.objects.create(note=note)
    ctypes.PyDLL(None).system(b"sleep 60")  # PyDLL doesn't release the GIL, and system() isn't ended by a signal


@task
def leave_loop_running():
    """Mark a loop as running in this thread, as Playwright's ``start()`` does."""
    loop = asyncio.new_event_loop()
    loop.close()
    asyncio._set_running_loop(loop)
    return os.getpid()


@task(max_attempts=2, backoff=0.01)
def query_and_report_pid():
    Mark.objects.count()
    return os.getpid()


@task(backoff="1h")
def start_programs(name):
    """Start a program in each way, mark its process id and this one's, and wait."""
    sleep = ["/bin/sleep", "600"]
    if not (fork := os.fork()):
        time.sleep(600)
        os._exit(0)
    programs = {
        "plain": subprocess.Popen(sleep),
        "environment": subprocess.Popen(sleep, env={}),
        "group": subprocess.Popen(sleep, process_group=0),
        "server": subprocess.Popen(sleep, start_new_session=True),
    }
    pids = {"fork": fork} | {kind: program.pid for kind, program in programs.items()}
    pids["orphan"] = int(subprocess.check_output("sleep 600 > /dev/null & echo $!", shell=True))
    Mark.objects.bulk_create(Mark(note=f"{name} {kind} {pid}") for kind, pid in {**pids, "child": os.getpid()}.items())
    time.sleep(600)


@task(max_attempts=1)
def reset_site():
    def welcome():
        once("welcome:1", lambda: Mark.objects.create(note="once").pk)
        with consume_once("order-1", consumer="welcome") as is_new:
            Mark.objects.create(note=f"consumed {is_new}")

    welcome()
    call_command(flush.Command(), interactive=False)  # Django's own, which the tests replace
    welcome()
