from celery_singleton import Singleton
from django.db import connection
from tenant_schemas_celery.app import CeleryApp
from tenant_schemas_celery.task import TenantTask

app = CeleryApp("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()


@app.task(name="record", bind=True)
def record(self, note, retries=0):
    if self.request.retries < retries:
        self.retry(countdown=0)
    return f"{note} in {connection.schema_name}"


class TenantSingleton(Singleton, TenantTask):
    pass


@app.task(name="rebuild", base=TenantSingleton)
def rebuild():
    return "rebuilt"


@app.task(name="add")
def add(x, y):
    return x + y


@app.task(name="mail.send", bind=True)
def send_mail(self):
    info = self.request.delivery_info
    return [info["routing_key"], info["priority"], self.request.tenant]
