from collections.abc import Iterator
from contextlib import contextmanager

from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import BaseCommand, CommandParser, call_command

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
        call_command("migrate", verbosity=0)
        users = get_user_model()._default_manager
        if not users.filter(is_superuser=True).exists():
            users.create_superuser(STAFF_NAME, password=STAFF_PASSWORD)
            self.stdout.write(f"Created the user {STAFF_NAME!r} with the password {STAFF_PASSWORD!r}.")
        self.stdout.write(f"Receipts go to {settings.RECEIPT_DESTINATION}.")
        interrupt_on_termination()
        with _mail_server() as environment, running_worker("--reload", log=None, **environment):
            call_command("runserver", addrport, use_reloader=False)


@contextmanager
def _mail_server() -> Iterator[dict[str, str]]:
    """Run the local mail server if the settings ask for it. Yield the environment in which a worker uses it."""
    if not settings.REJECTED_DOMAIN:
        yield {}
        return
    with MailServer(settings.MAIL_DIRECTORY, settings.REJECTED_DOMAIN) as server:
        yield {"EMAIL_HOST": server.host, "EMAIL_PORT": str(server.port)}
