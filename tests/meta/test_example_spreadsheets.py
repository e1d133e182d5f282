"""The example shop reads CSV files as spreadsheets save them, or names the problem."""

import re

import pytest
from shop.spreadsheets import Unreadable, parse_euros, read_rows

COLUMNS = {"name": {"name"}, "email": {"email"}}
PLAIN = "name,email\nZoë Müller,zoe@example.com\n"


def read(data):
    return list(read_rows(data if isinstance(data, bytes) else data.encode(), COLUMNS))


@pytest.mark.parametrize(
    ("data", "line"),
    [
        *[(PLAIN.encode(encoding), 2) for encoding in ("utf-8", "utf-8-sig")],
        *[(PLAIN.replace(",", delimiter), 2) for delimiter in (";", "\t", "|", " , ")],
        *[(PLAIN.replace("\n", ending), 2) for ending in ("\r\n", "\r", ",,\n")],
        ('"E-Mail";"Notes, if any";" NAME "\n"zoe@example.com";;"Zoë\nMüller"', 2),
        ("sep=;\nOrders, March\n\nname;email\n;\nZoë\xa0Müller;zoe@example.com\n\nname;email\n", 6),
    ],
    ids=ascii,
)
def test_ordinary_forms_give_the_same_row(data, line):
    assert read(data) == [(line, {"name": "Zoë Müller", "email": "zoe@example.com"})]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"PK\x03\x04\x14\x00\x06\x00\xa4", "Line 1 is not UTF-8 text, .* or is a workbook"),
        (PLAIN.encode("utf-16"), "Line 1 is not UTF-8 text, so the file has another encoding"),
        (b"\xef\xbb\xbfname,email\n\xc9", "Line 2 is not UTF-8"),
        (b"\xef\xbb\xbf" + PLAIN.encode("cp1252"), "Line 2 is not UTF-8"),
        (PLAIN.encode() + "José,j@example.com".encode("cp1252"), "Line 3 is not UTF-8"),
        *[
            (f"name,email\n{name},a@example.com".encode(encoding), "Line 2 is not UTF-8 .* “CSV UTF-8”")
            for name, encoding in [
                *[("Zoë", "cp1252"), ("Dvořák", "cp1250"), ("Олексій", "cp1251")],
                *[("山田 花子", "shift_jis"), ("王小明", "gbk")],
            ]
        ],
        ("name;mail\n", "columns are missing: email"),
        ("name,email,Name\n", "more than one column for “name”"),
        (f'{PLAIN}"two\nlines",a\nKing, Ada,ada@example.com', "Line 5 has 3 values, but the header has 2"),
        (f'{PLAIN}"Ada,ada@example.com\nBob,bob@example.com', "Line 3 is not valid CSV"),
    ],
    ids=ascii,
)
def test_problems_are_named(data, message):
    with pytest.raises(Unreadable, match=message):
        read(data)


def read_total(header, row):
    [(_, values)] = read_rows(f"{header}\n{row}\n".encode(), {"total": {"total"}}, amounts=["total"])
    return values["total"]


@pytest.mark.parametrize("ending", ["", ",", ",urgent"])
@pytest.mark.parametrize("amount", ["24,90", "24,9", "€24,90", "24,90\xa0€", "1,234", "1,234.50", "1 234,50"])
def test_an_amount_that_its_comma_has_split_is_refused(amount, ending):
    with pytest.raises(Unreadable, match=r"Line 2: “.*” could be one amount or two values\. Put quotes"):
        read_total("name,total,notes,more", f"Ada,{amount}{ending}")


@pytest.mark.parametrize(
    ("row", "total"),
    [
        *[(f"Ada,24{rest}", "24") for rest in ("", ",", ",urgent", ",10115", ',"90"', ",2 cups")],
        ('Ada,"24",90', "24"),
        ('Ada,"24,90",2', "24,90"),
        ("Ada,24.90,2", "24.90"),
        ("Ada,,90", ""),
        ("Ada;24;90", "24"),
    ],
)
def test_a_clear_amount_may_be_followed_by_another_value(row, total):
    assert read_total("name;total;notes" if ";" in row else "name,total,notes", row) == total


def read_totals(*lines):
    rows = read_rows("\n".join(lines).encode(), {"total": {"total"}}, amounts=["total"])
    return [values["total"] for _, values in rows]


@pytest.mark.parametrize(
    "lines",
    [
        ["name,total,Quantity", "Ada,25,2"],
        ["name,total,Qty.,notes", "Ada,25,2,"],
        ["name,total,quantity,notes", "Ada,25,2,urgent"],
        ["name,total,Menge", "Bob,24.90,1", "Ada,25,2"],
        ["name,total,quantity,zip", "Bob,24.90,1,10115", "Ada,25,2,10115"],
    ],
    ids=str,
)
def test_a_whole_amount_may_be_followed_by_a_column_of_numbers(lines):
    assert read_totals(*lines)[-1] == "25"


@pytest.mark.parametrize(
    "lines",
    [
        ["name,total,quantity", "Ada,24,90,"],
        ["name,total,quantity", "Ada,24,90 €"],
        ["name,total,quantity,notes", "Ada,24,90,2"],
        ["name,total,quantity,notes", "Ada,24,90"],
        ["name,total,notes", "Bob,24.90,", "Ada,24,90"],
        ["name,total,notes", "Bob,24.90,", "Ada,24,90 €"],
        ["name,total,quantity,notes", "Bob,24.90,1,", "Ada,24,90,2"],
    ],
    ids=ascii,
)
def test_a_column_of_numbers_does_not_hide_a_split_amount(lines):
    with pytest.raises(Unreadable, match="could be one amount or two values"):
        read_totals(*lines)


@pytest.mark.parametrize(
    ("heading", "unit"), [("Total ($)", "$"), ("£ Total", "£"), ("Total [¥]", "¥"), ("Total (1000 €)", "1000")]
)
def test_an_amount_whose_heading_has_another_unit_is_refused(heading, unit):
    with pytest.raises(Unreadable, match=re.escape(f"Line 1: the heading “{heading}” has the unit “{unit}”. Only")):
        read_total(f"name,{heading}", "Ada,24.90")


@pytest.mark.parametrize("heading", ["Total (€)", "Total [€]:", "TOTAL / €", "Total \u2013 €", "_total*"])
def test_the_heading_of_an_amount_may_name_euros(heading):
    assert read_total(f"name,{heading}", "Ada,24.90") == "24.90"


def test_a_column_of_currencies_may_name_only_euros():
    lines = ["total,Currency", "1.00,EUR", "2.00,€", "total,Currency", "3.00"]

    assert read_totals(*lines) == ["1.00", "2.00", "3.00"]
    with pytest.raises(Unreadable, match="Line 6 has the currency “USD”"):
        read_totals(*lines, "4.00,USD")


@pytest.mark.parametrize("heading", ["Total (USD)", "Total in THB", "US dollar total", "TotalGBP", "Total weight"])
def test_a_heading_that_may_name_another_currency_is_not_called_missing(heading):
    with pytest.raises(Unreadable, match=re.escape(f"Line 1: the heading “{heading}” does not stand for a total in")):
        read_total(f"name,{heading}", "Ada,24.90")


def test_such_a_column_is_ignored_beside_the_amount():
    assert read_total("Total (USD),total", "30.00,24.90") == "24.90"


@pytest.mark.parametrize(
    ("heading", "value"),
    [
        *[(each, "THB") for each in ("Currency code", "currency_code", "Order currency", "CCY", "Curr.", "Währung")],
        *[("Currency (ISO 4217)", each) for each in ("840", "usd", "EUR/USD")],
        *[("Unit", each) for each in ("USD", "$", "US$", "£", "Dollars")],
    ],
)
def test_another_currency_is_refused_in_any_column(heading, value):
    with pytest.raises(Unreadable, match=re.escape(f"Line 2 has the currency “{value}”")):
        read_total(f"total,{heading}", f"24.90,{value}")


@pytest.mark.parametrize(
    ("heading", "value"),
    [
        *[("Currency code", each) for each in ("EUR", "978", "Euro (€)", "")],
        *[("Currency rate", "1.0"), ("Current status", "paid"), ("Notes", "costs $30 elsewhere"), ("Code", "CUP")],
    ],
)
def test_other_columns_that_leave_the_euros_alone_are_ignored(heading, value):
    assert read_total(f"total,{heading}", f"24.90,{value}") == "24.90"


ORDER_COLUMNS = {name: {name} for name in ("name", "email", "item", "total")}


def read_below(line):
    text = f"{line}\nname,email,item,total\nZoë,zoe@example.com,Cup,2"
    return list(read_rows(text.encode(), ORDER_COLUMNS, amounts=["total"]))


def test_a_title_may_not_name_another_currency():
    assert len(read_below("Totals in EUR")) == 1
    with pytest.raises(Unreadable, match="Line 1 has the currency “USD”"):
        read_below("Totals in USD")


@pytest.mark.parametrize("line", ["Ada,ada@example.com,Cup,2", "Ada,,Cup,2", "Ada,ada@example.com"])
def test_an_order_above_the_header_is_refused(line):
    with pytest.raises(Unreadable, match="Line 1 has values, but is above the header in line 2"):
        read_below(line)


@pytest.mark.parametrize("line", ["Orders,,,", "Exported,2026-03-01", "Questions to ada@example.com"])
def test_a_title_above_the_header_is_skipped(line):
    assert [line for line, _ in read_below(line)] == [3]


@pytest.mark.parametrize(
    ("expected", "texts"),
    [
        ("24.90", ["24.9", "24,90", "€24.90", "24,90 €", "EUR 24,9", "24.9000"]),
        ("1234.50", ["1234,5", "1.234,50", "1,234.50", "1 234,50", "1'234.50"]),
        ("1234000.00", ["1234000", "1.234.000", "1,234,000", "1 234 000"]),
        ("0.50", [".5", "0,500"]),
    ],
)
def test_amounts(expected, texts):
    assert {str(parse_euros(text)) for text in texts} == {expected}


@pytest.mark.parametrize("text", ["1.234", "1,234", "1,23,4", "1.234.50", "$5", "-5", "1E+03", "NaN", "€", "2 5"])
def test_unclear_amounts_are_refused(text):
    with pytest.raises(ValueError, match=r"thousands or decimals|an amount in euros"):
        parse_euros(text)
