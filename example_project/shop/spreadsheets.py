"""
Read CSV files as spreadsheets save them.

A file must be in UTF-8. The delimiter and the format of numbers depend on the program and on its user's country.
Whatever can't be read with certainty is reported with its line number.
"""

import csv
import io
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from itertools import islice, product
from typing import NamedTuple

DELIMITERS = ",;\t|"
MAX_TITLE_ROWS = 20  # above the header
QUANTITY_HEADINGS = {"quantity", "qty", "count", "units", "pieces"}
CURRENCY = re.compile(r"^(€|EUR)\s*|\s*(€|EUR)$", re.IGNORECASE)
EURO = re.compile(r"€|\b(eur|euros?|978)\b", re.IGNORECASE)  # 978 is its number in ISO 4217.
CURRENCY_HEADING = re.compile(r"(?!.*rate).*(currency|währung)|(ccy|curr?)(code)?$")
OTHER_CURRENCY = re.compile(r"[A-Z]{0,2}[$£¥₹]|\b(USD|GBP|CHF|JPY|CNY|INR|CAD|AUD|SEK|NOK|DKK|PLN|CZK|(?i:dollars))\b")
ONLY_EUROS = "Only amounts in euros can be imported. Convert them, or correct the file."
# Anything else in the heading of an amount may be another unit, as in "Total ($)" or "Total (1000 €)".
LETTER_PUNCTUATION_OR_EURO = re.compile(r"[^\W\d]|[\s€()\[\]/.,:*\u2013\u2014-]")
AMOUNT = re.compile(
    r"""
    (?P<whole> \d* | [1-9]\d{0,2} (?P<thousands>[.,'\u2019\s]) \d{3} (?:(?P=thousands)\d{3})* )
    (?: (?!(?P=thousands)) [.,] (?P<fraction>\d+) )?
    """,
    re.VERBOSE,
)


class Unreadable(ValueError):
    """The file can't be read. The message is for the person who uploaded it."""


class Row(NamedTuple):
    line: int
    cells: list[str]
    text: str  # as in the file, with its quotes and delimiters
    width: int  # the number of cells, including empty ones at the end

    def cell(self, index: int) -> str:
        return self.cells[index] if index < len(self.cells) else ""


def read_rows(
    data: bytes, columns: Mapping[str, Collection[str]], amounts: Collection[str] = ()
) -> Iterator[tuple[int, dict[str, str]]]:
    """
    Yield the line number and the values of each row below the header, or raise `Unreadable`.

    *columns* maps each required column to its accepted headings, in lowercase letters only. *amounts* are the columns
    that contain euros. Other columns and titles are ignored, unless they name another currency.
    """
    titles, header, rows = _find_header(_decode(data), columns, amounts)
    positions = {column: _position(header, column, headings) for column, headings in columns.items()}
    _check_titles(titles, header, positions.values())
    for row in rows:
        if len(row.cells) > len(header.cells):
            raise Unreadable(
                f"Line {row.line} has {len(row.cells)} values, but the header has {len(header.cells)}. "
                "Put quotes around values that contain the delimiter."
            )
    for column in amounts:
        _check_unquoted_commas(rows, header, positions[column])
        _check_unit(header, positions[column])
    if amounts:
        _check_currencies(titles, header, rows, positions.values())
    for row in rows:
        if row.cells != header.cells:
            yield row.line, {column: row.cell(index) for column, index in positions.items()}


def parse_euros(text: str) -> Decimal:
    """Read an amount such as ``24.90``, ``24,90 €`` or ``1.234,50``, or raise ``ValueError``."""
    number = CURRENCY.sub("", text)
    if re.fullmatch(r"[1-9]\d{0,2}[.,]\d{3}", number):
        raise ValueError("The separator could mark thousands or decimals. Write the amount with two decimals.")
    if not number or not (match := AMOUNT.fullmatch(number)):
        raise ValueError("Enter an amount in euros, such as 24.90 or 24,90.")
    whole, fraction = re.sub(r"\D", "", match["whole"]), (match["fraction"] or "").rstrip("0")
    return Decimal(f"{whole or 0}.{fraction:0<2}")


def _decode(data: bytes) -> str:
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise Unreadable(
            f"Line {line} is not UTF-8 text, so the file has another encoding or is a workbook. "
            "In your spreadsheet, save it as “CSV UTF-8”."
        ) from None


def _find_header(
    text: str, columns: Mapping[str, Collection[str]], amounts: Collection[str]
) -> tuple[list[Row], Row, list[Row]]:
    """Return the rows above the header, the header, and the rows below. The right delimiter reveals all *columns*."""
    fewest_missing = list(columns)
    for delimiter in DELIMITERS:
        rows, first_rows = _split(text, delimiter), []
        with suppress(Unreadable):  # With the wrong delimiter, quotes appear in the wrong places.
            for row in islice(rows, MAX_TITLE_ROWS + 1):
                first_rows.append(row)
                found = {_letters(cell) for cell in row.cells}
                found |= {column for column in amounts if _headings_with(column, row)}  # as in "Total (USD)"
                missing = [column for column, headings in columns.items() if found.isdisjoint(headings)]
                fewest_missing = min(fewest_missing, missing, key=len)
                if not missing:
                    break
        if not fewest_missing:
            return first_rows[:-1], first_rows[-1], list(rows)
    raise Unreadable(f"The file needs a header row at its top. These columns are missing: {', '.join(fewest_missing)}.")


def _position(header: Row, column: str, headings: Collection[str]) -> int:
    match [index for index, cell in enumerate(header.cells) if _letters(cell) in headings]:
        case [position]:
            return position
        case []:  # Only an amount can be missing here.
            [heading, *_] = _headings_with(column, header)
            raise Unreadable(
                f"Line {header.line}: the heading “{heading:.40}” does not stand for a {column} in euros. {ONLY_EUROS}"
            )
    raise Unreadable(f"The header has more than one column for “{column}”. Remove or rename the others.")


def _headings_with(word: str, row: Row) -> list[str]:
    """A single cell is a title, or a row that was split at the wrong delimiter."""
    return [cell for cell in row.cells if word in _letters(cell)] if len(row.cells) > 1 else []


def _check_titles(titles: list[Row], header: Row, positions: Collection[int]) -> None:
    """Refuse a row above the header that fills most columns, or has an address. Only titles are skipped."""
    for row in titles:
        values = [row.cell(index) for index in positions if row.cell(index)]
        if len(values) > len(positions) / 2 or (len(values) > 1 and any("@" in value for value in values)):
            raise Unreadable(
                f"Line {row.line} has values, but is above the header in line {header.line}. "
                "Move the header to the top, or delete the line if it is a title."
            )


def _split(text: str, delimiter: str) -> Iterator[Row]:
    """Yield each row that isn't empty, without empty cells at its end."""
    lines = io.StringIO(text, newline="").readlines()
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=True)
    line = 1
    try:
        for row in reader:
            cells = [" ".join(cell.split()) for cell in row]  # also replaces line breaks and no-break spaces
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                yield Row(line, cells, "".join(lines[line - 1 : reader.line_num]), len(row))
            line = reader.line_num + 1
    except csv.Error as error:
        raise Unreadable(f"Line {line} is not valid CSV ({error}). Check its quotes.") from None


def _check_unquoted_commas(rows: list[Row], header: Row, position: int) -> None:
    """
    Refuse ``24,90`` if its comma may have been read as the delimiter. With a spare column, the row isn't too long.

    They are two values if the row has its numbers where they belong. The heading of a quantity shows where that is, and
    so does a row whose amount is clear.
    """

    def numbers_after(row: Row) -> tuple[int, ...]:
        return tuple(index for index, cell in enumerate(row.cells) if index > position and cell.isdigit())

    expected = {numbers_after(row) for row in rows if not _joined_amount(row, position)}
    if _letters(header.cell(position + 1)) in QUANTITY_HEADINGS:
        expected.add((position + 1,))
    for row in rows:
        fits = row.width == header.width and row.cell(position + 1).isdigit() and numbers_after(row) in expected
        if not fits and (joined := _joined_amount(row, position)):
            raise Unreadable(
                f"Line {row.line}: “{joined}” could be one amount or two values. "
                "Put quotes around the amount, or write it like 1234.50."
            )


def _joined_amount(row: Row, position: int) -> str:
    """Return the cell at *position* with a comma and the next cell, if the line has that text and it is an amount."""
    pair = [row.cell(position), row.cell(position + 1)]
    joined = ",".join(pair)
    if not all(pair) or joined not in " ".join(row.text.split()):
        return ""
    match = AMOUNT.fullmatch(CURRENCY.sub("", joined))
    return joined if match and len(match["fraction"] or "") <= 3 else ""


def _check_unit(header: Row, position: int) -> None:
    heading = header.cell(position)
    if unit := LETTER_PUNCTUATION_OR_EURO.sub("", heading):
        raise Unreadable(f"Line {header.line}: the heading “{heading:.40}” has the unit “{unit:.40}”. {ONLY_EUROS}")


def _check_currencies(titles: list[Row], header: Row, rows: list[Row], used: Collection[int]) -> None:
    """Refuse anything but euros in a column of currencies, and a well-known currency in a title or an unused column."""
    for row in titles:
        if found := OTHER_CURRENCY.search(row.text):
            raise Unreadable(f"Line {row.line} has the currency “{found[0]}”. {ONLY_EUROS}")
    unused = [index for index in range(len(header.cells)) if index not in used]
    currencies = {index for index in unused if CURRENCY_HEADING.match(_letters(header.cell(index)))}
    for row, index in product(rows, unused):
        value = row.cell(index)
        is_other = EURO.sub("", value).strip(" ()-/.") if index in currencies else OTHER_CURRENCY.fullmatch(value)
        if is_other and row.cells != header.cells:
            raise Unreadable(f"Line {row.line} has the currency “{value:.40}”. {ONLY_EUROS}")


def _letters(heading: str) -> str:
    return "".join(filter(str.isalpha, heading.lower()))
