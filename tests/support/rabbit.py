"""A private RabbitMQ on this machine, which can be stopped, killed, frozen and started again."""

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

# Debian's commands in /usr/sbin change the user, and ignore the environment.
PROGRAMS = Path(os.environ.get("RABBITMQ_PROGRAMS", "/usr/lib/rabbitmq/bin"))
PATIENCE_SECONDS = 240

_CONFIGURATION = """
listeners.tcp.1 = 127.0.0.1:{port}
listeners.ssl.1 = 127.0.0.1:{tls_port}
ssl_options.certfile = {folder}/certificate.pem
ssl_options.keyfile = {folder}/key.pem
ssl_options.verify = verify_none
"""
_CERTIFY = (
    "openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=localhost -addext subjectAltName=DNS:localhost"
    " -keyout key.pem -out certificate.pem"
)


class Rabbit:
    """A server with its files in *folder*. Its *certificate* is for the name localhost."""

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
            # Erlang's schedulers would spin while they wait, and take the cores from everything else.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": (
                "-kernel inet_dist_use_interface {127,0,0,1} +sbwt none +sbwtdcpu none +sbwtdio none"
            ),
        }
        (folder / "plugins").write_text("[].")
        (folder / "rabbitmq.conf").write_text(
            _CONFIGURATION.format(port=self.port, tls_port=self.tls_port, folder=folder)
        )
        subprocess.run(_CERTIFY.split(), cwd=folder, check=True, capture_output=True)
        self._mapper = self._spawn("epmd")  # the server would start one that outlives it

    def start(self) -> None:
        self._server = self._spawn(PROGRAMS / "rabbitmq-server")
        self._wait_until(self._answers)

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
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait(PATIENCE_SECONDS)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Let connections be accepted, and nothing be answered."""
        self._signal(signal.SIGSTOP)
        try:
            self._wait_until(self._stands_still)  # its threads go on until one of them has taken the signal
            yield
        finally:
            self._signal(signal.SIGCONT)

    def control(self, *words: str) -> str:
        command = [PROGRAMS / "rabbitmqctl", "--silent", *words]
        return subprocess.check_output(command, env=self._environment, text=True, timeout=PATIENCE_SECONDS)

    @contextmanager
    def queue(self, topic: str, **arguments: Any) -> Iterator[str]:
        """A durable queue that takes *topic* from amq.topic. Yields its name."""
        with self._channel() as channel:
            channel.queue_declare(topic, durable=True, auto_delete=False, arguments=arguments)
            channel.queue_bind(topic, "amq.topic", topic)
        yield topic
        with self._channel() as channel:
            channel.queue_delete(topic)

    def take_all(self, queue: str) -> list[Any]:
        """Return the messages in *queue*, in its order."""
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

    def _answers(self) -> bool:
        with suppress(OperationalError), self._channel():
            return True
        return False

    def _stands_still(self) -> bool:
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
    assert (PROGRAMS / "rabbitmq-server").exists(), "Install RabbitMQ, or name its folder in RABBITMQ_PROGRAMS."
    with tempfile.TemporaryDirectory(prefix="pgqueue-rabbit-", ignore_cleanup_errors=True) as folder:
        rabbit = Rabbit(Path(folder))
        try:
            rabbit.start()
            yield rabbit
        finally:
            rabbit.close()


def _free_ports(count: int) -> list[int]:
    """Return ports below those that the system hands out, so that nobody gets one while the server is stopped."""
    ports: list[int] = []
    with ExitStack() as stack:
        for port in range(20_000 + os.getpid() % 1_000 * 10, 32_000):
            with suppress(OSError):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
                ports.append(port)
            if len(ports) == count:
                break
    return ports
