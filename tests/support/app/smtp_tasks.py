"""A task that talks to a mail server itself."""

import smtplib

from django_pgqueue import task


@task(max_attempts=1)
def send_directly(port, address):
    with smtplib.SMTP("127.0.0.1", port, local_hostname="localhost") as connection:
        connection.sendmail("shop@example.com", [address], "Hello")
