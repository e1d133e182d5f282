import json

from django.core.management.base import BaseCommand
from django.utils import translation

from django_pgqueue.testing import run_jobs
from probe import tasks


class Command(BaseCommand):
    def add_arguments(self, parser):
        parser.add_argument("--run-jobs", action="store_true")

    def handle(self, **options):
        if options["run_jobs"]:
            with translation.override("it"):  # as a test might
                run_jobs(isolate=True, raise_errors=True)
        self.stdout.write(json.dumps(tasks.report.call()))
