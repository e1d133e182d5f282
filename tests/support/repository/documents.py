"""Read the code blocks, sections and tables of README.md and docs/."""

import re
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[3]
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
    pattern = rf"^(#+) {re.escape(title)}$((?:```.*?```|.)*?)(?=^#{{1,2}} |\Z)"  # A comment in a block is no heading.
    found = re.search(pattern, path.read_text(), re.MULTILINE | re.DOTALL)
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


def block_with(page: str, words: str) -> Block:
    """Return the only code block of *page*, such as ``howto/sql.md``, that contains *words*."""
    found = [block for block in blocks(DOCS / page) if words in block.text]
    assert len(found) == 1, f"{page} has {len(found)} blocks with {words!r}"
    return found[0]


def numbered_lists(path: Path) -> list[Block]:
    """Return a document's numbered lists in order, without their code blocks."""
    text = FENCE.sub(lambda found: "\n" * found[0].count("\n"), path.read_text())
    return [
        Block(f"{path.name}:{text[: found.start()].count(chr(10)) + 1}", "list", found[0])
        for found in re.finditer(r"^1\. .*\n(?:(?:\d+\. .*| {3}.*|)\n)*", text, re.MULTILINE)
    ]


class Procedure:
    """The section *title* of *page*, for a test that follows it from top to bottom."""

    def __init__(self, page: str, title: str) -> None:
        self._name = f"{title!r} in {page}"
        self._rest = section(DOCS / page, title)

    def says(self, words: str) -> None:
        """Read on to an instruction that the test carries out itself."""
        found = re.search(r"\s+".join(map(re.escape, words.split())), self._rest)
        assert found, f"{self._name} doesn't say {words!r} at this point"
        self._rest = self._rest[found.end() :]

    def code(self, words: str) -> str:
        """Read on to the next code block or code span that contains *words*, and return it."""
        for found in re.finditer(f"{FENCE.pattern}|`(?P<span>[^`\n]+)`", self._rest, FENCE.flags):
            if words in (text := found["span"] or dedent(found["text"])):
                self._rest = self._rest[found.end() :]
                return text
        raise AssertionError(f"{self._name} has no code with {words!r} at this point")
