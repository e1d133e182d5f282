"""Views that send mail."""

from asgiref.sync import sync_to_async
from django.contrib import admin
from django.core import mail
from django.http import HttpResponse
from django.urls import path, register_converter

from .helpers import readers


class Counted:
    regex, lookups = "[0-9]+", 0

    def to_python(self, value):
        Counted.lookups += 1
        return int(value)

    def to_url(self, value):
        return str(value)


def send_in_a_loop(number):
    for address in readers(number):
        mail.send_mail("News", "Hello", None, [address])


def invite(request, number):
    send_in_a_loop(number)
    return HttpResponse()


async def invite_async(request, number):
    await sync_to_async(send_in_a_loop)(number)
    return HttpResponse()


register_converter(Counted, "counted")
urlpatterns = [
    path("admin/", admin.site.urls),
    path("invite/<counted:number>/", invite, name="invite"),
    path("async/<counted:number>/", invite_async),
]
