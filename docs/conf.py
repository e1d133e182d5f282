"""
Sphinx configuration for ``make docs``.

The pages are plain Markdown, so that they also read well on GitHub. The source directory is the repository root, which
makes README.md and CHANGELOG.md part of the site and checks their links too.
"""

import re
from importlib import metadata
from pathlib import Path

from pygments.lexers.sql import PostgresLexer

ROOT = Path(__file__).parent.parent

project = "django_pgqueue"
release = metadata.version("django-pgqueue-jobs")

extensions = ["myst_parser"]
root_doc = "docs/index"
include_patterns = ["README.md", "CHANGELOG.md", "example_project/README.md", "docs/**.md"]
exclude_patterns = [".*", "_site"]  # Don't walk virtual environments and build output.
myst_heading_anchors = 4  # The same anchors as on GitHub.
smartquotes = False  # It would turn --flag into a dash.

html_theme = "furo"
html_title = f"{project} {release}"
html_show_copyright = False
html_copy_source = False


def add_navigation(app, docname, source):
    """Build the sidebar from the sections and links of the index page, so that no page needs a toctree directive."""
    if docname != root_doc:
        return
    for section in source[0].split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        links = re.findall(r"^- \[(.+?)\]\((.+?)\.md\)", section, re.MULTILINE)
        entries = "".join(f"{title} <{path}>\n" for title, path in links)
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{entries}```\n"


def exclude_from_search(app, env):
    """The changelog and the internals would often rank above the page that answers a user's question."""
    for docname in env.found_docs:
        if docname in ("CHANGELOG", "docs/reference/older-upgrades") or docname.startswith("docs/internals/"):
            env.metadata[docname]["no-search"] = ""


def redirect_to_index(app, exception):
    """Send visitors of the site's root to the index page."""
    if exception is None:
        redirect = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html">\n'
        Path(app.outdir, "index.html").write_text(redirect)


def setup(app):
    app.add_lexer("sql", PostgresLexer)
    app.connect("source-read", add_navigation)
    app.connect("env-updated", exclude_from_search)
    app.connect("build-finished", redirect_to_index)
