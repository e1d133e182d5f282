import sys

from django.conf import settings
from django.core.management import BaseCommand, CommandError

from shop.demo.scenario import Demo, DemoFailed
from shop.processes import interrupt_on_termination


class Command(BaseCommand):
    help = (
        "Delete all orders, place a few hundred new ones (some are rolled back on purpose), run a worker to send "
        "the receipts, and verify every email. Writes .demo/mail/*.eml, .demo/demo.json and .demo/worker.log."
    )

    def handle(self, **options: object) -> None:
        interrupt_on_termination()
        try:
            Demo(settings.BASE_DIR.parent / ".demo", self.stdout.write).run()
        except DemoFailed as error:
            raise CommandError(str(error)) from None
        except KeyboardInterrupt:
            sys.exit("Interrupted.")
