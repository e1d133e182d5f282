"""Tasks outside a tasks module, beside a library that configures logging."""

import logging.config
import time

from django_pgqueue import task

logging.config.dictConfig({"version": 1})


@task(max_attempts=1)
def divide(number):
    return 1 / number


@task
def linger():
    while True:
        time.sleep(0.05)
