from django.conf import settings
from django.contrib import admin
from django.urls import include, path

urlpatterns = [path("", admin.site.urls)]

if settings.OPTIONS.get("libraries"):
    from rest_framework.routers import DefaultRouter

    from .views import CounterViewSet

    router = DefaultRouter()
    router.register("counters", CounterViewSet)
    urlpatterns[:0] = [
        path("api/", include(router.urls)),
        path("cms/", include("wagtail.admin.urls")),
        path("documents/", include("wagtail.documents.urls")),
        path("pages/", include("wagtail.urls")),
    ]
