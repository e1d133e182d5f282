import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from django.conf import settings
from django.contrib.auth import get_user_model
from django.contrib.staticfiles.management.commands import runserver
from django.core.management import BaseCommand, CommandError, CommandParser, call_command

from shop.demo.mail_server import MailServer
from shop.processes import interrupt_on_termination, running_worker

STAFF_NAME = STAFF_PASSWORD = "demo"


class Command(BaseCommand):
    help = (
        "Apply migrations, then run the web server, one worker and, unless EMAIL_HOST is set, a mail server until "
        "Ctrl-C. The worker reloads its code."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("addrport", nargs="?", default="127.0.0.1:8000", help="default: %(default)s")

    def handle(self, *, addrport: str, **options: object) -> None:
        _check_address(addrport)
        call_command("migrate", verbosity=0)
        users = get_user_model()._default_manager
        if not users.filter(is_superuser=True).exists():
            users.create_superuser(STAFF_NAME, password=STAFF_PASSWORD)
            self.stdout.write(f"Created the user {STAFF_NAME!r} with the password {STAFF_PASSWORD!r}.")
        self.stdout.write(f"Receipts go to {settings.RECEIPT_DESTINATION}.")
        interrupt_on_termination()
        with ExitStack() as stack:
            call_command(_ServerWithWorker(stack), addrport, use_reloader=False)


def _check_address(addrport: str) -> None:
    host, _, port = addrport.rpartition(":")
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    try:
        socket.create_server((host.strip("[]") or "127.0.0.1", int(port)), family=family).close()
    except (OSError, OverflowError, ValueError) as error:
        other = 8002 if port == "8001" else 8001
        raise CommandError(
            f"Cannot listen on {addrport}: {error}.\nTo use another port, run: make run PORT={other}"
        ) from None


class _ServerWithWorker(runserver.Command):
    """
    Starts the worker once the port is bound, and leaves it to *stack* to stop it.

    If the port was taken after the check, ``runserver`` calls ``os._exit()``, which would leave a worker running.
    """

    def __init__(self, stack: ExitStack) -> None:
        super().__init__()
        self._stack = stack

    def on_bind(self, server_port: int) -> None:
        environment = self._stack.enter_context(_mail_server())
        self._stack.enter_context(running_worker("--reload", log=None, **environment))
        super().on_bind(server_port)


@contextmanager
def _mail_server() -> Iterator[dict[str, str]]:
    """Run the local mail server if the settings ask for it. Yield the environment in which a worker uses it."""
    if not settings.REJECTED_DOMAIN:
        yield {}
        return
    with MailServer(settings.MAIL_DIRECTORY, settings.REJECTED_DOMAIN) as server:
        yield {"EMAIL_HOST": server.host, "EMAIL_PORT": str(server.port)}
