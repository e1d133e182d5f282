"""The German catalog is complete, current and compiled, and has correct plurals."""

import ast
import gettext
import re
from pathlib import Path

import pytest
from django.utils.translation.template import templatize

import django_pgqueue
from django_pgqueue.models import Job
from tests.support.admin.pages import LIST, actions_of, messages_of, page_of, run_action, text_of
from tests.support.jobs import make_attempt, make_job, make_jobs

ROOT = Path(django_pgqueue.__file__).parent
DIRECTORY = ROOT / "locale/de/LC_MESSAGES"
# Translation functions and their arguments: c = context, s = singular, p = plural.
MARKERS = {
    "_": "s",
    "gettext": "s",
    "gettext_lazy": "s",
    "ngettext": "sp",
    "ngettext_lazy": "sp",
    "pgettext": "cs",
    "pgettext_lazy": "cs",
    "npgettext": "csp",
}


@pytest.mark.system
def test_catalog_matches_marked_strings():
    assert set(marked_in_code()) | set(marked_in_templates()) == set(po_file())


def test_no_translation_is_empty_or_fuzzy():
    empty = [text for text, translations in po_file().items() if not all(translations)]

    assert empty == []
    assert "fuzzy" not in (DIRECTORY / "django.po").read_text()


def test_translations_keep_placeholders():
    def placeholders(text):
        return sorted(re.findall(r"%\(\w+\)[sd]", text))

    wrong = [
        (source, translated)
        for fields in po_entries()
        for name, translated in fields.items()
        if name.startswith("msgstr")
        and placeholders(translated) != placeholders(source := fields["msgid_plural" if "[1]" in name else "msgid"])
    ]

    assert wrong == []


def test_compiled_catalog_matches_source():
    with (DIRECTORY / "django.mo").open("rb") as file:
        compiled = gettext.GNUTranslations(file)._catalog

    expected = {}
    for (context, msgid), translations in po_file().items():
        key = f"{context}\x04{msgid}" if context else msgid
        many = {(key, number): text for number, text in enumerate(translations)}
        expected |= many if len(translations) > 1 else {key: translations[0]}
    assert {key: text for key, text in compiled.items() if key} == expected


@pytest.mark.django_db
class TestPages:
    @pytest.fixture(autouse=True)
    def _in_german(self, settings):
        settings.LANGUAGE_CODE = "de"

    def test_pages_are_translated(self, admin):
        job = make_job("failed", attempts=1)
        make_attempt(job)

        jobs, page, causes = [text_of(admin.get(address)) for address in (LIST, page_of(job), f"{LIST}dead-letters/")]

        assert "fehlgeschlagen" in jobs and "<summary>Warteschlange" in jobs and "Hintergrundaufträge" in jobs
        assert "1 von 5" in page and "Versuche, der neueste zuerst" in page
        assert "Es gibt 1 fehlgeschlagenen Auftrag." in causes

    def test_actions_are_translated(self, admin):
        make_job()

        assert actions_of(admin) == {
            "requeue": "Ausgewählte Aufträge erneut einreihen",
            "run_now": "Ausgewählte Aufträge jetzt ausführen",
            "run_again": "Ausgewählte Aufträge erneut ausführen",
            "move": "Warteschlange oder Priorität ausgewählter Aufträge ändern",
            "reschedule": "Ausgewählte Aufträge umplanen",
            "hold": "Ausgewählte Aufträge zurückhalten",
            "unhold": "Ausgewählte Aufträge freigeben",
            "start_anyway": "Ausgewählte Aufträge trotzdem jetzt starten",
            "cancel": "Ausgewählte Aufträge abbrechen",
            "discard": "Ausgewählte Aufträge verwerfen",
        }

    @pytest.mark.parametrize(
        ("count", "message"),
        [(1, "1 Auftrag wurde erneut eingereiht."), (2, "2 Aufträge wurden erneut eingereiht.")],
    )
    def test_plurals_are_translated(self, admin, count, message):
        make_jobs(count, "failed")

        response = run_action(admin, "requeue", Job(pk=0), select_across="1", confirmed="yes")

        assert messages_of(response) == [("success", message)]

    def test_numbers_are_localized(self, admin):
        job = make_job("done", args=["a" * 30_000])

        assert "die ersten 20.000 von 30.00" in text_of(admin.get(page_of(job)))


def po_file():
    """The translations in the catalog, keyed by (context, msgid)."""
    return {
        (fields.get("msgctxt", ""), fields["msgid"]): [text for name, text in fields.items() if "msgstr" in name]
        for fields in po_entries()
    }


def po_entries():
    """Yield each entry of the catalog as a dictionary of its keywords, such as ``msgid``."""
    for block in (DIRECTORY / "django.po").read_text().split("\n\n"):
        fields, name = {}, None
        for line in block.splitlines():
            if line.startswith("#"):
                continue
            if not line.startswith('"'):
                name, line = line.split(" ", 1)
            fields[name] = fields.get(name, "") + ast.literal_eval(line)
        if fields.get("msgid"):
            yield fields


def marked_in_code():
    for path in ROOT.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in MARKERS:
                yield _text(MARKERS[node.func.id], [ast.literal_eval(argument) for argument in _literals(node.args)])


def marked_in_templates():
    for path in ROOT.rglob("*.html"):
        for marker, arguments in re.findall(r"\b(_|n?p?gettext)\((.*?)\) ", templatize(path.read_text())):
            yield _text(MARKERS[marker], _strings(arguments))


def _literals(arguments):
    return [argument for argument in arguments if isinstance(argument, ast.Constant)]


def _strings(arguments):
    """The string literals at the beginning of *arguments*."""
    [call] = ast.parse(f"f({arguments})").body
    return [literal.value for literal in _literals(call.value.args)]


def _text(order, arguments):
    found = dict(zip(order, arguments, strict=False))
    return found.get("c", ""), found["s"]
