from django.conf import settings
from django.contrib import admin

from django_pgqueue.admin import register_all

if settings.THEME == "unfold":
    from unfold.admin import ModelAdmin

    register_all(admin.site, base=ModelAdmin)
