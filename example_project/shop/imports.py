"""
Views for importing orders from a CSV file, with a live progress bar.

Start with `start_import`. It enqueues a job for each part of the file, so that the parts run in parallel, and one job
that waits for all of them.
"""

from contextlib import suppress
from typing import Any

from django.contrib.admin.views.decorators import staff_member_required
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.http import require_GET, require_http_methods

from django_pgqueue.compat import TaskResultDoesNotExist

from .forms import ImportForm
from .models import Import
from .tasks import import_part, summarize_import

PART_ROWS = 500


@staff_member_required
@require_http_methods(["GET", "HEAD", "POST"])
def upload(request: HttpRequest) -> HttpResponse:
    """Show the upload form, and start an import on POST."""
    form = ImportForm(request.POST, request.FILES) if request.method == "POST" else ImportForm()
    if form.is_valid():
        return redirect("import", start_import(form.cleaned_data["file"].name, form.rows).pk)
    return render(request, "shop/upload.html", {"form": form})


@transaction.atomic
def start_import(file_name: str, rows: list[dict[str, Any]]) -> Import:
    """Save an import of *rows*, and enqueue its jobs."""
    parts = import_part.enqueue_many([{"rows": rows[at : at + PART_ROWS]} for at in range(0, len(rows), PART_ROWS)])
    started = Import.objects.create(file_name=file_name, row_count=len(rows), part_ids=parts)
    started.summary_id = summarize_import.using(depends_on=parts).enqueue(started.pk).id
    started.save()
    return started


@staff_member_required
@require_GET
def import_detail(request: HttpRequest, import_id: int) -> HttpResponse:
    """Show the progress of an import. The page fetches itself again until the import has finished."""
    shown = get_object_or_404(Import, pk=import_id)
    done, stopped_ids = (shown.row_count, []) if shown.summary else _progress(shown)
    context = {"import": shown, "done": done, "stopped_ids": stopped_ids}
    if not shown.summary:
        with suppress(TaskResultDoesNotExist):
            context["parts"] = summarize_import.get_result(shown.summary_id).dependency_counts()
    return render(request, "shop/import.html", context)


def _progress(running: Import) -> tuple[int, list[int]]:
    """Return the number of imported rows, and the ids of the parts that failed, were cancelled or were discarded."""
    done, stopped_ids = 0, []
    for part_id in running.part_ids:
        try:
            part = import_part.get_result(str(part_id))
        except TaskResultDoesNotExist:
            part = None
        if part is None or part.status == "FAILED":
            stopped_ids.append(part_id)
        elif part.status == "SUCCESSFUL":
            done += len(part.kwargs["rows"])
        elif part.status == "RUNNING" and part.progress:
            done += int(part.progress.done)
    return done, stopped_ids


@require_GET
def sample(request: HttpRequest) -> HttpResponse:
    """Return a file to try the import with."""
    rows = [f"Customer {n},customer{n}@customer.example,Teapot,24.90\r\n" for n in range(1, 1_201)]
    headers = {"Content-Disposition": 'attachment; filename="sample.csv"'}
    return HttpResponse(["name,email,item,total\r\n", *rows], content_type="text/csv", headers=headers)
