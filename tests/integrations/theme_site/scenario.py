"""
Trigger every admin action from the job page and the changelist, and print the resulting statuses as JSON.

Clicks submit what a browser would: a button belongs to the form in its ``form`` attribute, or else to the enclosing
form, and the HTML parser drops nested forms.
"""

import json

import django

django.setup()

import html5lib  # noqa: E402
from django.contrib.auth.models import User  # noqa: E402
from django.test import Client  # noqa: E402
from django.urls import reverse  # noqa: E402
from django.utils import timezone  # noqa: E402

from django_pgqueue.models import Job  # noqa: E402

STATUSES = {"hold": "pending", "unhold": "held", "cancel": "pending", "requeue": "failed"}
LABELS = {"hold": "Hold", "unhold": "Unhold", "cancel": "Cancel job", "requeue": "Requeue"}


class Page:
    """An admin page fetched by *client*."""

    def __init__(self, client, url):
        self.client, self.url = client, url
        response = client.get(url)
        assert response.status_code == 200, f"{url}: {response.status_code}"
        self._root = html5lib.parse(response.content.decode(), namespaceHTMLElements=False)
        self._parents = {child: parent for parent in self._root.iter() for child in parent}

    def click(self, label=None, **values):
        """Submit *values* with the button *label*, or with the action list's button. Return the final status code."""
        buttons = [each for each in self._root.iter("button") if label in (None, "".join(each.itertext()).strip())]
        button = next(each for each in buttons if label or each.get("name") == "index")
        form = self._form_of(button)
        if shown_with := button.get("x-show"):  # Unfold shows it with JavaScript.
            assert shown_with in [each.get("x-model") for each in form.iter("select")], "the button is never shown"
        inputs = [each for each in form.iter("input") if each.get("type") == "hidden"]
        fields = {each.get("name"): each.get("value", "") for each in (*inputs, button) if each.get("name")}
        assert set(values) <= {each.get("name") for each in form.iter() if each.tag in ("select", "input")}
        target = button.get("formaction") or form.get("action") or self.url
        return self.client.post(target, fields | values, follow=True).status_code

    def _form_of(self, button):
        if name := button.get("form"):
            [form] = [each for each in self._root.iter("form") if each.get("id") == name]
            return form
        while button.tag != "form":
            button = self._parents[button]
        return button


def new_job(status):
    finished_at = timezone.now() if status == "failed" else None
    return Job.objects.create(
        backend="default", queue_name="default", task_path="shop.tasks.send", status=status, finished_at=finished_at
    )


def main():
    user = User.objects.create_superuser("admin")
    client = Client(enforce_csrf_checks=True)
    client.force_login(user)
    seen = {}
    for action, status in STATUSES.items():
        job = new_job(status)
        page = Page(client, reverse("admin:django_pgqueue_job_change", args=[job.pk]))
        code = page.click(LABELS[action])
        job.refresh_from_db()
        seen[f"{action} on its page"] = [code, job.status]
    for action, status in STATUSES.items():
        job = new_job(status)
        page = Page(client, reverse("admin:django_pgqueue_job_changelist"))
        code = page.click(action=action, _selected_action=job.pk)
        job.refresh_from_db()
        seen[f"{action} in the list"] = [code, job.status]
    job = new_job("pending")
    jobs = reverse("admin:django_pgqueue_job_changelist")
    code = Page(client, f"{jobs}{job.pk}/move/").click("Move", priority="5")
    job.refresh_from_db()
    seen["move on its page"] = [code, job.priority]
    seen["move all matching"] = Page(client, f"{jobs}?status=pending").click("Move…")
    assert "pgqueue-live" in client.get(reverse("admin:app_list", args=["django_pgqueue"])).content.decode()
    for name in ("job_dead_letters", "worker_changelist"):
        Page(client, reverse(f"admin:django_pgqueue_{name}"))
    print(json.dumps(seen))


if __name__ == "__main__":
    main()
