from django.urls import path

from . import imports, views

urlpatterns = [
    path("", views.shop, name="shop"),
    path("orders/<int:order_id>/", views.order_detail, name="order"),
    path("imports/", imports.upload, name="upload"),
    path("imports/sample.csv", imports.sample, name="sample"),
    path("imports/<int:import_id>/", imports.import_detail, name="import"),
    path("imports/<int:import_id>/cancel/", imports.cancel, name="cancel_import"),
    path("imports/<int:import_id>/retry/", imports.retry, {"status": "failed"}, name="retry_import"),
    path("imports/<int:import_id>/resume/", imports.retry, {"status": "cancelled"}, name="resume_import"),
]
