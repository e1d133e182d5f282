"""An SMTP server on loopback that accepts, greylists, rejects or hangs, depending on the recipient."""

import email
import email.policy
import math
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

HANG, HANG_UP = "hang", "hang up"


class Received(NamedTuple):
    sender: str
    recipients: list[str]
    content: bytes

    @property
    def message(self) -> email.message.EmailMessage:
        return email.message_from_bytes(self.content, policy=email.policy.default)


class Server(socketserver.ThreadingTCPServer):
    """
    *replies* has the reply for an address, a command such as "QUIT", the "greeting", or the "." that ends a message.

    After the reply HANG, the session is silent until the client disconnects. A message counts as received even so.
    HANG_UP disconnects without a reply. *pipelined_replies* take precedence for commands that arrive together.

    The server hangs up after *max_messages* in a session, and takes *max_recipients* for each. It confirms them only
    while *confirming* is set. It announces *pipelining* if that is true. After *max_refusals* of recipients without
    a message, the reply to the next command is *last_reply*.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Session)
        self.port = self.server_address[1]
        self.replies = {"grey@example.com": "450 Greylisted", "gone@example.com": "550 No such user"}
        self.pipelined_replies: dict[str, str] = {}
        self.last_reply = "421 Too many errors"
        self.received: list[Received] = []
        self.asked: list[str] = []  # the address of every RCPT command
        self.sessions = 0
        self.pipelining = False
        self.max_messages = self.max_recipients = self.max_refusals = math.inf
        self.confirming = threading.Event()
        self.confirming.set()

    @property
    def recipients(self) -> list[str]:
        return [address for each in self.received for address in each.recipients]


class Session(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True
    server: Server

    def handle(self) -> None:
        self.server.sessions += 1
        self.sender, self.accepted, self.messages, self.refusals, self.is_pipelined = None, [], 0, 0, False
        with suppress(ConnectionError):
            self.reply(self.server.replies.get("greeting", "220 test"))
            while arrived := self.rfile.peek():
                if (line := self.rfile.readline())[:4].upper() == b"MAIL":
                    self.is_pipelined = arrived != line
                self.reply(self.answer(line[:4].upper().decode(), line.partition(b"<")[2].partition(b">")[0].decode()))
                if self.messages >= self.server.max_messages:
                    return

    def answer(self, command: str, address: str) -> str:
        if self.refusals >= self.server.max_refusals:
            return self.server.last_reply
        replies = self.server.replies | self.server.pipelined_replies if self.is_pipelined else self.server.replies
        reply = replies.get(address or command, "221 Bye" if command == "QUIT" else "250 OK")
        if command == "EHLO" and self.server.pipelining and reply.startswith("250"):
            return f"250-test\r\n250-PIPELINING\r\n{reply}"
        if command == "MAIL":
            self.sender, self.accepted = address if reply.startswith("250") else None, []
        elif command == "RCPT" and self.sender is None:
            return "503 Need MAIL"
        elif command == "RCPT":
            self.server.asked.append(address)
            reply = reply if len(self.accepted) < self.server.max_recipients else "452 Too many recipients"
            self.accepted += [address] if reply.startswith("250") else []
            self.refusals += not reply.startswith("25")
        elif command == "DATA" and command not in replies:
            return self.receive() if self.accepted else "554 No valid recipients"
        return reply

    def receive(self) -> str:
        self.reply("354 Go on")
        lines = iter(self.read_line, b".\r\n")
        content = b"".join(line.removeprefix(b".") for line in lines)
        if (reply := self.server.replies.get(".", "250 OK")) in ("250 OK", HANG):
            self.server.received.append(Received(self.sender, self.accepted, content))
            self.messages, self.refusals = self.messages + 1, 0
            self.server.confirming.wait()
        return reply

    def read_line(self) -> bytes:
        if not (line := self.rfile.readline()):
            raise ConnectionError
        return line

    def reply(self, text: str) -> None:
        if text == HANG:
            self.rfile.read()
        elif text != HANG_UP:
            self.wfile.write(f"{text}\r\n".encode())
        if text.startswith(("421", HANG_UP)):
            raise ConnectionError


@contextmanager
def smtp_server() -> Iterator[Server]:
    with Server() as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.005])
        thread.start()
        try:
            yield server
        finally:
            server.confirming.set()
            server.shutdown()
            thread.join()
