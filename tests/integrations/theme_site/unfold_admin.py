from django.contrib import admin
from unfold.admin import ModelAdmin

from django_pgqueue.admin import JobAdmin, WorkerAdmin
from django_pgqueue.models import Job, Worker

admin.site.unregister([Job, Worker])


@admin.register(Job)
class ThemedJobAdmin(JobAdmin, ModelAdmin):
    pass


@admin.register(Worker)
class ThemedWorkerAdmin(WorkerAdmin, ModelAdmin):
    pass
