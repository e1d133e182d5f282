from django.conf import settings
from django.contrib import admin
from django.urls import path

if settings.THEME == "unfold":
    import unfold_admin  # noqa: F401 (re-registers the admin classes)

urlpatterns = [path("admin/", admin.site.urls)]
