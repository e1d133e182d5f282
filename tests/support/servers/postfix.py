"""
Run Debian's Postfix on loopback, with its own configuration and queue. It needs root.

It has no client for SMTP, so it can relay nothing. Mail for DOMAIN goes to folders, and all other mail is refused.
"""

import email
import email.policy
import os
import pwd
import shutil
import socket
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.support.helpers import wait_until

PROGRAM = Path("/usr/sbin/postfix")
DOMAIN = "example.test"

# Postfix refuses the sender "spam", defers the recipient "grey", and refuses a body that has the word "forbidden".
_MAIN = """
compatibility_level = 3.6
queue_directory = {folder}/queue
data_directory = {folder}/data
maillog_file_prefixes = {folder}
maillog_file = {folder}/log
myhostname = mail.{domain}
mydestination =
mynetworks =
alias_maps =
inet_interfaces = 127.0.0.1
inet_protocols = ipv4
default_transport = error
relay_transport = error
virtual_mailbox_domains = {domain}
virtual_mailbox_base = {folder}/mail
virtual_mailbox_maps = inline:{{ {mailboxes} }}
virtual_uid_maps = static:{owner.pw_uid}
virtual_gid_maps = static:{owner.pw_gid}
smtpd_peername_lookup = no
smtpd_error_sleep_time = 0
smtpd_delay_reject = no
smtpd_recipient_limit = {max_recipients}
smtpd_sender_restrictions = check_sender_access inline:{{ spam@{domain}=REJECT }}
smtpd_relay_restrictions = reject_unauth_destination
smtpd_recipient_restrictions = check_recipient_access inline:{{ grey@{domain}=DEFER }}
body_checks = regexp:{{ {{/forbidden/ REJECT}} }}
in_flow_delay = 0
"""
_MASTER = """
127.0.0.1:{pipelining} inet n - n - - smtpd
127.0.0.1:{no_pipelining} inet n - n - - smtpd
  -o smtpd_discard_ehlo_keywords=pipelining,silent-discard
  -o smtpd_data_restrictions=reject_unauth_pipelining
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
rewrite unix - - n - - trivial-rewrite
bounce unix - - n - 0 bounce
defer unix - - n - 0 bounce
trace unix - - n - 0 bounce
proxymap unix - - n - - proxymap
anvil unix - - n - 1 anvil
virtual unix - n n - - virtual
error unix - - n - - error
postlog unix-dgram n - n - 1 postlogd
"""


class Postfix:
    """
    A context manager for a server with a mailbox for each of *names*, which takes *max_recipients* for a message.

    *ports* has one port with "pipelining", and one with "no_pipelining", which refuses a client that tries it anyway.
    """

    def __init__(self, names, max_recipients):
        self._folder = folder = Path(tempfile.mkdtemp(prefix="pgqueue-postfix-"))
        self.ports = dict(zip(("pipelining", "no_pipelining"), _free_ports(2), strict=True))
        owner = pwd.getpwnam("nobody")
        folder.chmod(0o755)
        for name in ("etc", "queue", "mail"):
            (folder / name).mkdir()
        os.chown(folder / "mail", owner.pw_uid, owner.pw_gid)
        mailboxes = ", ".join(f"{name}@{DOMAIN}={name}/" for name in names)
        values = {"folder": folder, "domain": DOMAIN, "owner": owner, "max_recipients": max_recipients}
        self._configure("main.cf", _MAIN.format(mailboxes=mailboxes, **values))
        self._configure("master.cf", _MASTER.format(**self.ports))

    def __enter__(self):
        self._run("start")
        return self

    def __exit__(self, *error):
        self._run("stop")
        shutil.rmtree(self._folder)

    def take_messages(self):
        """Wait until the queue is empty. Return the messages of each mailbox that has any, and delete them."""
        wait_until(lambda: not self._is_delivering(), "Postfix to deliver its queue")
        found = {}
        for path in sorted(self._folder.glob("mail/*/new/*")):
            message = email.message_from_bytes(path.read_bytes(), policy=email.policy.default)
            found.setdefault(path.parent.parent.name, []).append(message)
            path.unlink()
        return found

    def _is_delivering(self):
        """A message moves from the first of these queues to the second. Its file is executable once it is complete."""
        files = (path for queue in ("incoming", "active") for path in (self._folder / "queue" / queue).iterdir())
        return any(os.access(path, os.X_OK) for path in files)

    def _configure(self, name, text):
        path = self._folder / "etc" / name
        path.write_text(text)
        os.utime(path, (0, 0))  # Each of Postfix's programs would wait for a new file to stop changing.

    def _run(self, command):
        process = subprocess.run([PROGRAM, "-c", self._folder / "etc", command], capture_output=True, text=True)
        log = self._folder / "log"
        assert process.returncode == 0, process.stderr + (log.read_text() if log.exists() else "")


def _free_ports(number):
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(number)]
