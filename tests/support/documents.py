"""Read the code blocks, sections and tables of README.md and docs/."""

import re
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent.parent
DOCS = ROOT / "docs"
DOCUMENTS = [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]
FENCE = re.compile(r"^(?P<indent> *)```(?P<language>\w*)\n(?P<text>.*?)^(?P=indent)```$", re.MULTILINE | re.DOTALL)
FILE_NAME = re.compile(r"# ([\w/]+\.py)\b")


class Block(NamedTuple):
    """A fenced code block. *place* is its file name and line number."""

    place: str
    language: str
    text: str

    @property
    def file_name(self) -> str | None:
        """The file that the first line names, as in ``# shop/tasks.py``."""
        found = FILE_NAME.match(self.text)
        return found[1] if found else None


def blocks(path: Path, *languages: str) -> list[Block]:
    """Return a document's code blocks in order, optionally only those in *languages*."""
    text = path.read_text()
    return [
        Block(f"{path.name}:{text[: found.start()].count(chr(10)) + 1}", found["language"], dedent(found["text"]))
        for found in FENCE.finditer(text)
        if not languages or found["language"] in languages
    ]


def all_blocks(*languages: str) -> list[Block]:
    return [block for path in DOCUMENTS for block in blocks(path, *languages)]


def section(path: Path, title: str) -> str:
    """Return the text under the heading *title*, up to the next first- or second-level heading."""
    found = re.search(rf"^(#+) {re.escape(title)}$(.*?)(?=^#{{1,2}} |\Z)", path.read_text(), re.MULTILINE | re.DOTALL)
    assert found, f"{path.name} has no heading {title!r}"
    return found[2]


def rows(text: str) -> Iterator[list[str]]:
    """Yield the cells of each table row in *text*, excluding header rows."""
    for lines in re.findall(r"(?:^\|.*$\n?)+", text, re.MULTILINE):
        for line in lines.splitlines()[2:]:
            yield [cell.strip().replace("\\|", "|") for cell in re.split(r"(?<!\\)\|", line)[1:-1]]


def table(text: str) -> Iterator[list[str]]:
    """Yield the table rows in *text* whose first cell starts with a code span."""
    return (cells for cells in rows(text) if cells[0].startswith("`"))


def code(cell: str) -> list[str]:
    """Return the code spans in *cell*."""
    return re.findall(r"`([^`]+)`", cell)


def names(text: str) -> dict[str, list[str]]:
    """Map each name in the first column of the tables in *text* to its row."""
    return {re.split(r"[ (]", name)[0]: cells for cells in table(text) for name in code(cells[0])}


def column(path: Path, title: str, head: str) -> dict[str, list[str]]:
    """Return the `names` of the table under the heading *title* whose first header cell is *head*."""
    text = section(path, title)
    return names(text[text.index(f"| {head} |") :].partition("\n\n")[0])
