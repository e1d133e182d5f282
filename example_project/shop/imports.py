"""
Views for importing orders from a CSV file, with a live progress bar.

Start with `start_import`. It enqueues a job for each part of the file, so that the parts run in parallel, and one job
that waits for all of them.
"""

from typing import Any
from uuid import UUID, uuid4

from django.contrib import messages
from django.contrib.admin.views.decorators import staff_member_required
from django.contrib.auth.decorators import permission_required
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.http import require_GET, require_http_methods

from .forms import ImportForm
from .jobs import argument_of, find_job
from .models import Import
from .tasks import import_part, summarize_import

PART_ROWS = 500


@staff_member_required
@permission_required("shop.add_order", raise_exception=True)
@require_http_methods(["GET", "HEAD", "POST"])
def upload(request: HttpRequest) -> HttpResponse:
    """Show the upload form, and start an import on POST."""
    form = ImportForm(request.POST, request.FILES) if request.method == "POST" else ImportForm()
    if form.is_valid():
        started, created = start_import(form.submission_key(form.rows), form.cleaned_data["file"].name, form.rows)
        if not created:
            messages.info(request, "You sent this file more than once. It is imported only once.")
        return redirect("import", started.pk)
    return render(request, "shop/upload.html", {"form": form})


@transaction.atomic
def start_import(submission_key: UUID, file_name: str, rows: list[dict[str, Any]]) -> tuple[Import, bool]:
    """Save an import of *rows* and enqueue its jobs, unless one has the key. Return it and whether it is new."""
    started, created = Import.objects.get_or_create(
        submission_key=submission_key, defaults={"file_name": file_name, "row_count": len(rows)}
    )
    if created:
        rows = [row | {"uuid": uuid4()} for row in rows]
        calls = [{"rows": rows[at : at + PART_ROWS]} for at in range(0, len(rows), PART_ROWS)]
        started.part_ids = import_part.enqueue_many(calls)
        started.summary_id = summarize_import.using(depends_on=started.part_ids).enqueue(started.pk).id
        started.save()
    return started, created


@staff_member_required
@permission_required("shop.add_order", raise_exception=True)
@require_GET
def import_detail(request: HttpRequest, import_id: int) -> HttpResponse:
    """Show the progress of an import. The page fetches itself again until the import has finished."""
    shown = get_object_or_404(Import, pk=import_id)
    count = shown.row_count if shown.imported_count is None else shown.imported_count
    progress = {"done": count} if shown.summary else _progress(shown)
    return render(request, "shop/import.html", {"import": shown, **progress})


def _progress(unfinished: Import) -> dict[str, Any]:
    """Return the template's context for an import that has no summary yet."""
    parts = [find_job(import_part, str(part_id)) for part_id in unfinished.part_ids]
    summary = find_job(summarize_import, unfinished.summary_id)
    done, jobs = 0, {}
    for before, part in zip(range(0, unfinished.row_count, PART_ROWS), parts, strict=True):
        size = min(PART_ROWS, unfinished.row_count - before)
        jobs[f"orders {before + 1:,} to {before + size:,}"] = part
        if part.status == "done" and part.result:
            done += len(argument_of(part.result))
        elif part.status == "running" and part.result and part.result.progress:
            done += int(part.result.progress.done)
    jobs["the summary"] = summary
    return {
        "done": done,
        "has_deleted_part": any(part.result is None for part in parts),
        "is_running": any(job.status == "running" for job in jobs.values()),
        "part_counts": summary.result and summary.result.dependency_counts(),
        "stopped": {name: job for name, job in jobs.items() if job.is_stopped},
    }


@require_GET
def sample(request: HttpRequest) -> HttpResponse:
    """Return a file to try the import with."""
    rows = [f"Customer {n},customer{n}@customer.example,Teapot,24.90\r\n" for n in range(1, 1_201)]
    headers = {"Content-Disposition": 'attachment; filename="sample.csv"'}
    return HttpResponse(["name,email,item,total\r\n", *rows], content_type="text/csv", headers=headers)
