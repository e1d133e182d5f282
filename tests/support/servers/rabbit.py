"""A private local RabbitMQ server that tests can stop, kill, freeze and restart."""

import os
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import kombu
from kombu.exceptions import OperationalError

from tests.support.workers.process_groups import signal_group

# Debian's wrappers in /usr/sbin switch users and ignore the environment.
PROGRAMS = Path(os.environ.get("RABBITMQ_PROGRAMS", "/usr/lib/rabbitmq/bin"))
PATIENCE_SECONDS = 240

_CONFIGURATION = """
listeners.tcp.1 = 127.0.0.1:{port}
listeners.ssl.1 = 127.0.0.1:{tls_port}
ssl_options.certfile = {folder}/certificate.pem
ssl_options.keyfile = {folder}/key.pem
ssl_options.verify = verify_none
"""
_CREATE_CERTIFICATE = (
    "openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=localhost -addext subjectAltName=DNS:localhost"
    " -keyout key.pem -out certificate.pem"
)


class Rabbit:
    """A server that keeps its files in *folder*. Its `certificate` is issued for localhost."""

    def __init__(self, folder: Path) -> None:
        self.port, self.tls_port, node_port, mapper_port = _free_ports(4)
        self.url = f"amqp://guest:guest@127.0.0.1:{self.port}/"
        self.certificate = folder / "certificate.pem"
        self._folder = folder
        self._environment = {
            **os.environ,
            "HOME": str(folder),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(mapper_port),
            "RABBITMQ_NODENAME": "pgqueue@localhost",
            "RABBITMQ_DIST_PORT": str(node_port),
            "RABBITMQ_MNESIA_BASE": str(folder / "data"),
            "RABBITMQ_LOG_BASE": str(folder),
            "RABBITMQ_LOGS": "-",
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
            "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
            "RABBITMQ_CONF_ENV_FILE": os.devnull,
            "RABBITMQ_PID_FILE": str(folder / "pid"),
            # Stop Erlang's schedulers from busy-waiting, which would starve other processes.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": (
                "-kernel inet_dist_use_interface {127,0,0,1} +sbwt none +sbwtdcpu none +sbwtdio none"
            ),
        }
        (folder / "plugins").write_text("[].")
        (folder / "rabbitmq.conf").write_text(
            _CONFIGURATION.format(port=self.port, tls_port=self.tls_port, folder=folder)
        )
        subprocess.run(_CREATE_CERTIFICATE.split(), cwd=folder, check=True, capture_output=True)
        self._mapper = self._spawn("epmd")  # Otherwise the server starts an epmd that outlives it.

    def start(self) -> None:
        self._server = self._spawn(PROGRAMS / "rabbitmq-server")
        self._wait_until(self._accepts_connections)

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition():
            with suppress(subprocess.TimeoutExpired):
                self._server.wait(0.1)
            assert self._server.poll() is None and time.monotonic() < deadline, (self._folder / "log").read_text()

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        self._signal(how)
        self._server.wait(PATIENCE_SECONDS)

    def close(self) -> None:
        for process in (self._server, self._mapper):
            signal_group(process.pid, signal.SIGKILL)
            process.wait(PATIENCE_SECONDS)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend the server: connections are accepted but get no response."""
        self._signal(signal.SIGSTOP)
        try:
            self._wait_until(self._is_stopped)  # Its threads run until one of them receives the signal.
            yield
        finally:
            self._signal(signal.SIGCONT)

    def control(self, *arguments: str) -> str:
        command = [PROGRAMS / "rabbitmqctl", "--silent", *arguments]
        return subprocess.check_output(command, env=self._environment, text=True, timeout=PATIENCE_SECONDS)

    @contextmanager
    def queue(self, topic: str, **arguments: Any) -> Iterator[str]:
        """Declare a durable queue bound to *topic* on amq.topic, and yield its name."""
        with self._channel() as channel:
            channel.queue_declare(topic, durable=True, auto_delete=False, arguments=arguments)
            channel.queue_bind(topic, "amq.topic", topic)
        yield topic
        with self._channel() as channel:
            channel.queue_delete(topic)

    def take_all(self, queue: str) -> list[Any]:
        """Consume and return all messages in *queue*, in order."""
        taken: list[Any] = []
        with self._channel() as channel:
            count = channel.queue_declare(queue, passive=True).message_count
            channel.basic_consume(queue, no_ack=True, callback=taken.append)
            while len(taken) < count:
                channel.connection.drain_events(timeout=PATIENCE_SECONDS)
        return taken

    @contextmanager
    def _channel(self) -> Iterator[Any]:
        with kombu.Connection(self.url, connect_timeout=PATIENCE_SECONDS) as connection:
            yield connection.ensure_connection(max_retries=0).channel()

    def _accepts_connections(self) -> bool:
        with suppress(OperationalError), self._channel():
            return True
        return False

    def _is_stopped(self) -> bool:
        return all("(stopped)" in status.read_text() for status in Path(f"/proc/{self._pid}/task").glob("*/status"))

    def _signal(self, number: signal.Signals) -> None:
        os.kill(self._pid, number)

    @property
    def _pid(self) -> int:
        return int((self._folder / "pid").read_text())

    def _spawn(self, program: str | Path) -> subprocess.Popen[bytes]:
        with (self._folder / "log").open("a") as log:
            return subprocess.Popen(
                [program],
                cwd=self._folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )


@contextmanager
def private_rabbit() -> Iterator[Rabbit]:
    assert (PROGRAMS / "rabbitmq-server").exists(), "Install RabbitMQ, or set RABBITMQ_PROGRAMS to its bin directory."
    with tempfile.TemporaryDirectory(prefix="pgqueue-rabbit-", ignore_cleanup_errors=True) as folder:
        rabbit = Rabbit(Path(folder))
        try:
            rabbit.start()
            yield rabbit
        finally:
            rabbit.close()


def _free_ports(count: int) -> list[int]:
    """Return ports below the ephemeral range, so that they aren't reassigned while the server is stopped."""
    ports: list[int] = []
    with ExitStack() as stack:
        for port in range(20_000 + os.getpid() % 1_000 * 10, 32_000):
            with suppress(OSError):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
                ports.append(port)
            if len(ports) == count:
                break
    return ports
