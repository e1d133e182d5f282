"""
Read CSV files as spreadsheets save them.

The encoding, the delimiter and the format of numbers depend on the program and on its user's country. Whatever can't be
read with certainty is reported with its line number.
"""

import codecs
import csv
import io
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from itertools import islice

DELIMITERS = ",;\t|"
MAX_TITLE_ROWS = 20  # above the header
WORKBOOK_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")  # .xlsx and .ods; .xls
SAVE_AS_CSV = "In your spreadsheet, save it as “CSV UTF-8”."
AMOUNT = re.compile(
    r"""
    (?P<whole> \d* | [1-9]\d{0,2} (?P<thousands>[.,'\u2019\s]) \d{3} (?:(?P=thousands)\d{3})* )
    (?: (?!(?P=thousands)) [.,] (?P<fraction>\d+) )?
    """,
    re.VERBOSE,
)


class Unreadable(ValueError):
    """The file can't be read. The message is for the person who uploaded it."""


def read_rows(data: bytes, columns: Mapping[str, Collection[str]]) -> Iterator[tuple[int, dict[str, str]]]:
    """
    Yield the line number and the values of each row below the header, or raise `Unreadable`.

    *columns* maps each required column to its accepted headings, in lowercase letters only. Other columns are ignored.
    """
    rows, header = _find_header(_decode(data), columns)
    positions = {}
    for column, headings in columns.items():
        positions[column], *others = [index for index, cell in enumerate(header) if _letters(cell) in headings]
        if others:
            raise Unreadable(f"The header has more than one column for “{column}”. Remove or rename the others.")
    for line, cells in rows:
        if len(cells) > len(header):
            raise Unreadable(
                f"Line {line} has {len(cells)} values, but the header has {len(header)}. "
                "Put quotes around values that contain the delimiter."
            )
        if cells != header:
            yield line, {column: cells[index] if index < len(cells) else "" for column, index in positions.items()}


def parse_euros(text: str) -> Decimal:
    """Read an amount such as ``24.90``, ``24,90 €`` or ``1.234,50``, or raise ``ValueError``."""
    number = re.sub(r"^(€|EUR)|(€|EUR)$", "", text, flags=re.IGNORECASE).strip()
    if re.fullmatch(r"[1-9]\d{0,2}[.,]\d{3}", number):
        raise ValueError("The separator could mark thousands or decimals. Write the amount with two decimals.")
    if not number or not (match := AMOUNT.fullmatch(number)):
        raise ValueError("Enter an amount in euros, such as 24.90 or 24,90.")
    whole, fraction = re.sub(r"\D", "", match["whole"]), (match["fraction"] or "").rstrip("0")
    return Decimal(f"{whole or 0}.{fraction:0<2}")


def _decode(data: bytes) -> str:
    if data.startswith(WORKBOOK_SIGNATURES):
        raise Unreadable(f"This is a workbook. {SAVE_AS_CSV}")
    with suppress(UnicodeDecodeError):
        if "\0" not in (text := data.decode(_encoding_of(data))):
            return text
    raise Unreadable(f"The file is not text in a known encoding. {SAVE_AS_CSV}")


def _encoding_of(data: bytes) -> str:
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    try:
        data.decode()
    except UnicodeDecodeError as error:
        # Excel's plain “CSV” is in the code page of its user's country, which the bytes don't reveal: “Dvořák” in
        # cp1250 is “Dvoøák” in cp1252.
        line = data.count(b"\n", 0, error.start) + 1
        raise Unreadable(f"Line {line} is not UTF-8. {SAVE_AS_CSV}") from None
    return "utf-8-sig"


def _find_header(
    text: str, columns: Mapping[str, Collection[str]]
) -> tuple[Iterator[tuple[int, list[str]]], list[str]]:
    """Return the rows below the header, and the header. The delimiter is the one that reveals all *columns*."""
    fewest_missing = list(columns)
    for delimiter in DELIMITERS:
        rows = _split(text, delimiter)
        with suppress(Unreadable):  # With the wrong delimiter, quotes appear in the wrong places.
            for _, cells in islice(rows, MAX_TITLE_ROWS + 1):
                found = {_letters(cell) for cell in cells}
                missing = [column for column, headings in columns.items() if found.isdisjoint(headings)]
                if not missing:
                    return rows, cells
                fewest_missing = min(fewest_missing, missing, key=len)
    raise Unreadable(f"The file needs a header row. These columns are missing: {', '.join(fewest_missing)}.")


def _split(text: str, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the first line number and the cells of each row that isn't empty, without empty cells at its end."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=True)
    line = 1
    try:
        for row in reader:
            cells = [" ".join(cell.split()) for cell in row]  # also replaces line breaks and no-break spaces
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise Unreadable(f"Line {line} is not valid CSV ({error}). Check its quotes.") from None


def _letters(heading: str) -> str:
    return "".join(filter(str.isalpha, heading.lower()))
