"""
Views for importing orders from a CSV file, with a live progress bar.

Start with `start_import`. It enqueues a job for each part of the file, so that the parts run in parallel, and one job
that waits for all of them. Through that summary, `cancel` and `retry` reach the parts.
"""

from itertools import batched
from typing import Any
from uuid import UUID

from django.contrib import messages
from django.contrib.admin.views.decorators import staff_member_required
from django.contrib.auth.decorators import permission_required
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.http import require_GET, require_http_methods, require_POST

from django_pgqueue.models import Job

from .forms import ImportForm
from .jobs import find_job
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
        parts = batched(rows, PART_ROWS, strict=False)
        started.part_ids = import_part.enqueue_many([[started.pk, n, list(part)] for n, part in enumerate(parts)])
        summary = summarize_import.using(depends_on=started.part_ids, on_dependency_failure="run")
        started.summary_id = summary.enqueue(started.pk).id
        started.save()
    return started, created


@staff_member_required
@permission_required("shop.add_order", raise_exception=True)
@require_POST
def cancel(request: HttpRequest, import_id: int) -> HttpResponse:
    """Cancel the unfinished parts. The running ones are rolled back, and the summary reports the others."""
    summary = _summary_of(get_object_or_404(Import, pk=import_id))
    changed = summary.dependency_jobs().cancel(by=request.user.get_username()) if summary else None
    if changed is not None and changed.busy:
        messages.warning(request, "Some parts were busy and go on. Cancel the import again.")
    elif not changed:
        messages.info(request, "No part was left to cancel.")
    return redirect("import", import_id)


@staff_member_required
@permission_required("shop.add_order", raise_exception=True)
@require_POST
@transaction.atomic
def retry(request: HttpRequest, import_id: int, status: str) -> HttpResponse:
    """Requeue the parts that have *status*, and see to it that a summary follows them."""
    retried = get_object_or_404(Import.objects.select_for_update(), pk=import_id)
    summary = _summary_of(retried)
    if not (summary and summary.dependency_jobs().filter(status=status).requeue(by=request.user.get_username())):
        messages.info(request, "No part was requeued.")
    elif next_summary := summary.run_again():  # only if it is done
        retried.summary_id, retried.summary = next_summary.result_id, ""
        retried.save()
    return redirect("import", import_id)


def _summary_of(started: Import) -> Job | None:
    """Return ``None`` if the job has been deleted, as it is a week after it has run."""
    return Job.objects.filter(pk=started.summary_id).first()


@staff_member_required
@permission_required("shop.add_order", raise_exception=True)
@require_GET
def import_detail(request: HttpRequest, import_id: int) -> HttpResponse:
    """Show the progress of an import. The page fetches itself again until the import is complete."""
    shown = get_object_or_404(Import, pk=import_id)
    count = shown.row_count if shown.imported_count is None else shown.imported_count
    progress = {"done": count} if shown.is_complete else _progress(shown)
    return render(request, "shop/import.html", {"import": shown, **progress})


def _progress(incomplete: Import) -> dict[str, Any]:
    """Return the template's context for an import that isn't complete."""
    parts = [find_job(import_part, str(part_id)) for part_id in incomplete.part_ids]
    summary = find_job(summarize_import, incomplete.summary_id)
    imported = dict(incomplete.imported_parts.values_list("number", "order_count"))
    left = {number: part for number, part in enumerate(parts) if number not in imported}
    running = [part.result.progress for part in left.values() if part.status == "running" and part.result]
    statuses = {part.status for part in left.values()}
    stopped = {_describe(incomplete, number): part for number, part in left.items() if part.is_stopped}
    if summary.is_stopped and not incomplete.summary:
        stopped["the summary"] = summary
    return {
        "done": sum(imported.values()) + sum(int(progress.done) for progress in running if progress),
        "statuses": statuses,
        "has_unfinished_part": not statuses.isdisjoint({"pending", "running", "held"}),
        # A part that is requeued in the admin gets no new summary.
        "is_summary_outdated": incomplete.summary and incomplete.imported_count != sum(imported.values()),
        "summary_job": summary.result,
        "part_counts": summary.result and summary.result.dependency_counts(),
        "stopped": stopped,
    }


def _describe(incomplete: Import, number: int) -> str:
    return f"orders {number * PART_ROWS + 1:,} to {min((number + 1) * PART_ROWS, incomplete.row_count):,}"


@require_GET
def sample(request: HttpRequest) -> HttpResponse:
    """Return a file to try the import with."""
    rows = [f"Customer {n},customer{n}@customer.example,Teapot,24.90\r\n" for n in range(1, 1_201)]
    headers = {"Content-Disposition": 'attachment; filename="sample.csv"'}
    return HttpResponse(["name,email,item,total\r\n", *rows], content_type="text/csv", headers=headers)
