"""Send mail with Anymail from a tenant's schema, to a provider's API on loopback. Prints what happened as JSON."""

import json
import os
import threading
from email import encoders
from email.message import MIMEPart
from email.mime.base import MIMEBase
from http.server import BaseHTTPRequestHandler, HTTPServer

import django
from django.conf import settings
from django.core import mail
from django.utils.module_loading import import_string

requests = []


class Mandrill(BaseHTTPRequestHandler):
    def do_POST(self):
        requests.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        addresses = [each["email"] for each in requests[-1]["message"]["to"]]
        answer = [{"email": each, "status": "rejected" if "gone" in each else "sent", "_id": "1"} for each in addresses]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *args):
        pass


server = HTTPServer(("127.0.0.1", 0), Mandrill)
threading.Thread(target=server.serve_forever, daemon=True).start()
SHARED_APPS = ["django_tenants", "customers", "django_pgqueue", "django_pgqueue.contrib.mail"]
QUEUED, MANDRILL = "django_pgqueue.contrib.mail.EmailBackend", "anymail.backends.mandrill.EmailBackend"
mailers = {"default": {"BACKEND": QUEUED}, "mandrill": {"BACKEND": MANDRILL}}
email = {"MAILERS": mailers, "PGQUEUE_MAIL": {"DELIVER_WITH": "mandrill"}}
if os.environ.get("OLD_MAIL_SETTINGS"):
    email = {"EMAIL_BACKEND": QUEUED, "PGQUEUE_MAIL": {"DELIVER_WITH": MANDRILL}}
settings.configure(
    ANYMAIL={"MANDRILL_API_KEY": "key", "MANDRILL_API_URL": f"http://127.0.0.1:{server.server_port}"},
    DATABASES={"default": {"ENGINE": "django_tenants.postgresql_backend", "NAME": os.environ["DATABASE_NAME"]}},
    DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
    INSTALLED_APPS=[*SHARED_APPS, "django.contrib.contenttypes"],
    SHARED_APPS=SHARED_APPS,
    TASKS={"default": {"BACKEND": "django_pgqueue.PgQueueBackend"}},
    TENANT_APPS=["django.contrib.contenttypes"],
    TENANT_DOMAIN_MODEL="customers.Domain",
    TENANT_MODEL="customers.Customer",
    **email,
)
django.setup()


def offer(*to):
    from anymail.message import AnymailMessage

    message = AnymailMessage("Grüße", to=to, template_id="offer", tags=["news"], merge_data={to[0]: {"name": "Zoë"}})
    message.body = message.from_email = None  # The template has them.
    message.attach_inline_image(b"\x89PNG", "logo.png", "png")
    return message


def main():
    from anymail.exceptions import AnymailCancelSend, AnymailInvalidAddress
    from anymail.signals import pre_send
    from customers.models import Customer
    from django.core.management import call_command
    from django.db import connection
    from django_tenants.utils import tenant_context

    from django_pgqueue.contrib.mail.models import Message
    from django_pgqueue.models import Job
    from django_pgqueue.testing import run_jobs

    seen = {"schemas": []}

    def before_sending(message, **signal):
        seen["schemas"].append(connection.schema_name)
        if message.to == ["unsubscribed@example.com"]:
            raise AnymailCancelSend

    pre_send.connect(before_sending)
    call_command("makemigrations", "customers", verbosity=0)
    call_command("migrate_schemas", "--shared", verbosity=0)
    with tenant_context(Customer.objects.create(schema_name="blue")):
        message = offer("ada@example.com", "gone@example.com")
        message.send()
        offer("unsubscribed@example.com").send()
        try:
            offer("not an address").send()
        except AnymailInvalidAddress:
            seen["is_refused"] = True
    seen["before"] = len(requests)
    run_jobs()
    Job.objects.filter(status="failed").requeue()
    run_jobs()
    seen["jobs"] = list(Job.objects.order_by("pk").values_list("status", "last_error"))
    Job.objects.prune(0, statuses=["failed", "cancelled"])
    seen["stored"] = Message.objects.count()
    (mail.mailers["mandrill"] if "MAILERS" in email else mail.get_connection(MANDRILL)).send_messages([message])
    seen["requests"] = list(requests)
    seen["unrepaired"] = [send_silently_with(backend) for backend in (MANDRILL, QUEUED)]
    seen["skipped"] = list(Job.objects.exclude(status="done").values_list("status", "last_error"))
    pre_send.disconnect(before_sending)
    seen["silently"] = [send_silently_with(backend) for backend in (MANDRILL, QUEUED)]
    pre_send.connect(complete_addresses)
    seen["repaired"] = [send_silently_with(backend) for backend in (MANDRILL, QUEUED)]
    pre_send.disconnect(complete_addresses)
    pre_send.connect(fail_to_look_up)
    import_string(QUEUED)(fail_silently=True).send_messages([offer("unknown")])
    run_jobs()
    seen["after_outage"] = Job.objects.latest("pk").status
    print(json.dumps(seen))


def fail_to_look_up(**signal):
    raise ConnectionError("The address book is unavailable.")


def complete_addresses(message, **signal):
    message.to = [each if "@" in each else f"{each}@example.com" for each in message.to]


def send_silently_with(backend):
    """Send three messages with attachments, one to an invalid address. Return the count and the provider's requests."""
    from django_pgqueue.testing import run_jobs

    calendar, legacy, latin = MIMEBase("text", "calendar"), MIMEPart(), MIMEPart()
    calendar.set_payload("SUMMARY:Café in Zürich\r\n".encode())
    encoders.encode_base64(calendar)
    legacy.set_content("Müller\r\n".encode("cp1252"), maintype="text", subtype="csv", filename="legacy.csv")
    latin.set_content("Zoë\n", subtype="csv", charset="iso-8859-1", filename="latin.csv")
    recipients = ["ada@example.com", "unknown", "bob@example.com"]
    messages = [mail.EmailMessage("Hello", to=[each], attachments=[calendar, legacy, latin]) for each in recipients]
    requests.clear()
    number = import_string(backend)(fail_silently=True).send_messages(messages)
    run_jobs(raise_errors=True)
    return number, list(requests)


main()
