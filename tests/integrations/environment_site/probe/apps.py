import decimal
from contextvars import ContextVar

from asgiref.local import Local
from django.apps import AppConfig
from django.core.cache import cache
from django.utils import timezone, translation

region = ContextVar("region", default=None)
local = Local()


class ProbeConfig(AppConfig):
    name = "probe"

    def ready(self):
        translation.activate("de")
        timezone.activate("Europe/Vienna")
        decimal.getcontext().prec = 7
        region.set("north")
        local.brand = "acme"
        cache.get("creates a client that slots must not share")
