"""
Edit pages and images, and print the site's state after each step as JSON.

    python scenario.py 'runworker --burst'

If a worker command is given, it runs after every step, because Wagtail's tasks load objects that a later step deletes.
"""

import io
import json
import shlex
import subprocess
import sys

import django

django.setup()

from articles.models import ArticlePage  # noqa: E402
from django.core.files.images import ImageFile  # noqa: E402
from django.core.files.storage import default_storage  # noqa: E402
from PIL import Image as Picture  # noqa: E402
from wagtail.images.models import Image  # noqa: E402
from wagtail.models import Page, ReferenceIndex  # noqa: E402


def upload(title):
    file = io.BytesIO()
    Picture.new("RGB", (40, 30), "teal").save(file, "PNG")
    return Image.objects.create(title=title, file=ImageFile(file, f"{title}.png"))


def create():
    home = Page.objects.get(slug="home")
    for title in ("harbour", "lighthouse"):
        article = ArticlePage(title=title, slug=title, body=f"<p>The {title} at dawn</p>", picture=upload(title))
        home.add_child(instance=article)


def publish():
    for article in ArticlePage.objects.all():
        article.body += "<p>seagulls</p>"
        article.save_revision().publish()
        article.picture.get_rendition("width-20")


def move():
    harbour, lighthouse = ArticlePage.objects.order_by("title")
    lighthouse.move(harbour, pos="last-child")


def unpublish():
    ArticlePage.objects.get(slug="lighthouse").unpublish()


def delete():
    ArticlePage.objects.get(slug="lighthouse").delete()
    Image.objects.get(title="lighthouse").delete()


def observe():
    """Return the state that Wagtail's tasks maintain: the search index, image references and files."""
    references = ReferenceIndex.objects.order_by("model_path", "object_id", "to_object_id")
    return {
        "pages": [[page.url_path, page.live] for page in Page.objects.order_by("path")],
        "found by a word": sorted(page.title for page in Page.objects.search("seagulls")),
        "found by a title": sorted(image.title for image in Image.objects.search("lighthouse")),
        "uses": {image.title: image.get_usage().count() for image in Image.objects.order_by("title")},
        "references": [[each.model_path, each.object_id, each.to_object_id] for each in references],
        "files": {name: len(default_storage.listdir(name)[1]) for name in default_storage.listdir("")[0]},
    }


def main(*workers):
    seen = {}
    for step in (create, publish, move, unpublish, delete):
        step()
        for worker in workers:
            subprocess.run([sys.executable, "-m", "django", *shlex.split(worker)], check=True, stdout=sys.stderr)
        seen[step.__name__] = observe()
    print(json.dumps(seen))


if __name__ == "__main__":
    main(*sys.argv[1:])
