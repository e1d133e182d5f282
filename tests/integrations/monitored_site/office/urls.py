from django.contrib import admin
from django.urls import path

from django_pgqueue.admin import JobAdmin

from .models import OfficeJob

admin.site.register(OfficeJob, JobAdmin)
urlpatterns = [path("admin/", admin.site.urls)]
