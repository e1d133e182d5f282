"""Run ``manage.py`` in a console of its own, as a developer does."""

import ctypes
import subprocess
import sys
import time

PATIENCE_SECONDS = 180
CREATE_SUSPENDED = 0x4
JOB_OBJECT_BASIC_ACCOUNTING_INFORMATION = 1

# A process can press a key only in the console that it is attached to.
PRESS = """
import ctypes, os, signal, sys
kernel = ctypes.windll.kernel32
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1])), ctypes.WinError()
kernel.SetConsoleCtrlHandler(None, True)
os.kill(0, signal.CTRL_C_EVENT)
"""


class JobAccounting(ctypes.Structure):
    _fields_ = (
        ("times", ctypes.c_int64 * 4),
        ("page_faults", ctypes.c_uint32),
        ("total_processes", ctypes.c_uint32),
        ("active_processes", ctypes.c_uint32),
        ("terminated_processes", ctypes.c_uint32),
    )


def wait_until(condition):
    until = time.monotonic() + PATIENCE_SECONDS
    while not (result := condition()):
        assert time.monotonic() < until, "It didn't happen in time."
        time.sleep(0.05)
    return result


class Command:
    """A running command in the folder *site*, whose output is redirected to *log_file*."""

    def __init__(self, site, log_file, arguments):
        self._log_file = log_file
        with log_file.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "manage.py", *arguments],
                cwd=site,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                creationflags=subprocess.CREATE_NO_WINDOW | CREATE_SUSPENDED,
            )
        # A job object also contains the descendants whose parents have exited.
        self._job = ctypes.windll.kernel32.CreateJobObjectW(None, None)
        assert ctypes.windll.kernel32.AssignProcessToJobObject(self._job, int(self.process._handle))
        ctypes.windll.ntdll.NtResumeProcess(int(self.process._handle))

    def kill_all(self):
        """Kill the command and every process that it has started."""
        assert ctypes.windll.kernel32.TerminateJobObject(self._job, 1)

    def has_processes(self):
        """Return whether the command or any process that it has started still exists."""
        accounting = JobAccounting()
        size = ctypes.sizeof(accounting)
        assert ctypes.windll.kernel32.QueryInformationJobObject(
            self._job, JOB_OBJECT_BASIC_ACCOUNTING_INFORMATION, ctypes.byref(accounting), size, None
        )
        return accounting.active_processes > 0

    @property
    def log(self):
        return self._log_file.read_text("cp1252")

    def wait_for(self, text, count=1):
        wait_until(lambda: self.log.count(text) >= count or self.process.poll() is not None)
        assert self.log.count(text) >= count

    def wait(self):
        return self.process.wait(PATIENCE_SECONDS)

    def press_ctrl_c(self):
        subprocess.run([sys.executable, "-c", PRESS, str(self.process.pid)], check=True)
