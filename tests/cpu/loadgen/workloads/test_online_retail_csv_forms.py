"""Order files in many formats give the same orders, or an error that names the option to set."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import threading
import zipfile

import pytest

from raytx.errors import DefiniteError
from raytx.loadgen.workloads.baskets import Line
from raytx.loadgen.workloads.online_retail_csv import UNKNOWN_COUNTRY, Skipped, read_trace
from raytx.tables.cells import DecimalMark
from raytx.tables.table import TableFormat
from unit.loadgen.order_files import HEADER, ROWS, save, text, typed
from unit.loadgen.workbook_file import write_workbook


def column(index, change, rows=ROWS):
    return [[*row[:index], change(row[index]), *row[index + 1 :]] for row in rows]


def found(path, **options):
    trace = read_trace(path, **options)
    orders = [(one.invoice, one.customer, one.country, one.lines) for one in trace.baskets]
    return orders, trace.credit_notes, trace.skipped


@pytest.fixture
def expected(tmp_path):
    orders = found(save(tmp_path, text(), "as_published.csv"))
    assert [order[0] for order in orders[0]] == ["700001", "700004"]
    assert orders[0][0][3] == [Line("10002", 48, 85), Line("21791A", 24, 125_025)]
    assert orders[2] == {Skipped.NO_CUSTOMER: 1, Skipped.CREDIT_NOTE: 1}
    return orders


def german(number):
    whole, _, decimals = f"{float(number):,.2f}".partition(".")
    return whole.replace(",", ".") + "," + decimals


def zipped(name, content):
    whole = io.BytesIO()
    with zipfile.ZipFile(whole, "w") as archive:
        archive.writestr("__MACOSX/._" + name, "x")
        archive.writestr(name, content)
    return whole.getvalue()


FORMS = {
    "byte-order mark": text().encode("utf-8-sig"),
    "UTF-16, tabs, as Excel's Unicode text": text(separator="\t", end="\r\n").encode("utf-16"),
    "UTF-16, big-endian, no mark": text().encode("utf-16-be"),
    "UTF-32": text().encode("utf-32"),
    "UTF-16, big-endian": ("\ufeff" + text()).encode("utf-16-be"),
    "UTF-16, no mark, as bcp writes it": text(separator="\t", end="\r\n").encode("utf-16-le"),
    "UTF-16 in gzip": gzip.compress(text().encode("utf-16")),
    "byte-order mark before a quote": text(quote=True, end="\r\n").encode("utf-8-sig"),
    "line ends that Windows has doubled": text(end="\r\r\n"),
    "no line end at the end": text().rstrip(),
    "a space behind each comma": text(separator=", ", quote=True),
    "padded to the columns' width": text(
        [[cell.ljust(20) for cell in row] for row in ROWS],
        [name.ljust(20) for name in HEADER],
        separator="|",
    ),
    "columns in another order": text([row[::-1] for row in ROWS], HEADER[::-1]),
    "codes in small letters": text(column(0, str.lower, column(1, str.lower))),
    "names in capitals": text(header=[name.upper() for name in HEADER]),
    "tabs, decimal commas": text(column(5, lambda price: price.replace(".", ",")), separator="\t"),
    "euros behind German numbers": text(
        column(5, lambda price: f"{german(price)} €"), separator=";"
    ),
    "Swiss thousands": text(column(5, lambda price: f"{float(price):,.2f}".replace(",", "'"))),
    "four decimals, as SQL's money": text(column(5, lambda price: f"{float(price):.4f}")),
    "pipes": text(separator="|"),
    "semicolons, German numbers": text(column(5, german), separator=";"),
    "commas, German numbers in quotes": text(column(5, german)),
    "thousands": text(column(5, lambda price: f"{float(price):,.2f}")),
    "spaces between thousands": text(
        column(5, lambda price: f"{float(price):,.2f}".replace(",", "\u00a0"))
    ),
    "exponents": text(column(5, lambda price: f"{float(price):.6e}")),
    "currency": text(column(5, lambda price: f"£{price}")),
    "numbers that pandas took for floats": text(
        column(
            6,
            lambda customer: customer and customer + ".0",
            column(
                3,
                lambda units: units + ".0",
                column(0, lambda invoice: invoice if invoice[0] == "C" else invoice + ".0"),
            ),
        )
    ),
    "Excel's own separator line": "sep=;\r\n" + text(separator=";", end="\r\n"),
    "a title above": "Sales 2011\n\n" + text(),
    "a title above, as wide as the table": "Sales 2011,,,,,,,\n,,,,,,,\n" + text(),
    "bare separators between and below": text([ROWS[0], [""] * 8, *ROWS[1:], [""] * 8, [" "] * 8]),
    "a separator at each row's end": text([[*row, ""] for row in ROWS], [*HEADER, ""]),
    "a separator at each row's end but the header's": text([[*row, ""] for row in ROWS]),
    "names of the second edition": text(
        header=[
            "Invoice",
            "StockCode",
            "Description",
            "Quantity",
            "InvoiceDate",
            "Price",
            "Customer ID",
            "Country",
        ]
    ),
    "names in small letters": text(header=[f" {name.lower()} " for name in HEADER]),
    "names in words": text(
        header=[
            "invoice_no",
            "Stock Code",
            "d",
            "QTY",
            "Date",
            "Unit-Price",
            "customer no",
            "COUNTRY",
        ]
    ),
    "pandas' index": text([[str(at), *row] for at, row in enumerate(ROWS)], ["", *HEADER]),
    "old Mac's line ends": text(end="\r"),
    "all in quotes": text(quote=True),
    "gzip": gzip.compress(text().encode()),
    "bzip2": bz2.compress(text().encode()),
    "xz, under any name": lzma.compress(text().encode()),
    "zip": zipped("orders.csv", text()),
}


@pytest.mark.parametrize("form", FORMS)
def test_every_file_format_gives_the_same_orders(tmp_path, expected, form):
    assert found(save(tmp_path, FORMS[form])) == expected


def described(cell):
    """The table with this description in every row, written as it is given."""
    return text(column(2, lambda _: "?")).replace("?", cell)


NOT_NEEDED = {
    "a code page": described("CAFÉ").encode("cp1252"),
    "a code page of two bytes": described("茶碗ソ").encode("shift_jis"),
    "a line break": described('"TWO, OR\nTHREE, OR FOUR"'),
    "Unicode's line ends": described("TWO\u2028THREE\x85FOUR\x0c"),
    "inches, not in quotes": described('FRAME 7" WIDE'),
    "a backslash at the cell's end": described('"FRAME, WIDE\\"'),
    "JSON": described('"{""gift"": true, ""tags"": [""a"", ""b""]}"'),
    "dates of no known kind": text(column(4, lambda _: "13. März")),
    "dates that may begin with day or month": text(column(4, lambda _: "03/04/11")),
    "no dates": text(column(4, lambda _: "")),
    "dates that pandas could not read": text(column(4, lambda _: "NaT")),
    "a name twice": text(header=[*HEADER[:4], "Description", *HEADER[5:]]),
    "columns without a name": text(header=[*HEADER[:2], "", "Quantity", "", *HEADER[5:]]),
    "numbers with the other decimal mark": text(
        [[*row, "0,25"] for row in ROWS], [*HEADER, "Weight"]
    ),
    "a Price beside the UnitPrice": text([["#REF!", *row] for row in ROWS], ["Price", *HEADER]),
}


@pytest.mark.parametrize("form", NOT_NEEDED)
def test_columns_that_are_not_needed_are_not_checked(tmp_path, expected, form):
    assert found(save(tmp_path, NOT_NEEDED[form])) == expected


# Missing values as written by Python, pandas (two), Excel, MySQL and PostgreSQL, SQL Developer,
# pgAdmin, DataGrip, and people.
MISSING = ["None", "<NA>", "NaT", "#N/A", r"\N", "(null)", "[null]", "<null>", " n/a "]


@pytest.mark.parametrize("missing", MISSING)
def test_a_missing_value_is_not_read_as_a_customer_country_or_number(tmp_path, expected, missing):
    assert found(save(tmp_path, text(column(6, lambda cell: cell or missing)))) == expected
    orders, _, _ = found(save(tmp_path, text(column(7, lambda _: missing))))
    assert {country for _, _, country, _ in orders} == {UNKNOWN_COUNTRY}
    for name in ("Quantity", "UnitPrice"):
        path = save(tmp_path, text(column(HEADER.index(name), lambda _: missing)))
        with pytest.raises(DefiniteError, match=rf"row 1 .* column {name}: .*--skip-bad"):
            read_trace(path)


def test_the_country_code_na_is_not_a_missing_value(tmp_path):
    assert read_trace(save(tmp_path, text(column(7, lambda _: "NA")))).baskets[0].country == "NA"


def test_a_workbook_gives_the_same_orders_as_a_text_file(tmp_path, expected):
    book = write_workbook(
        tmp_path / "orders.xlsx",
        Notes=[["made by hand"]],
        Orders=[HEADER, *map(typed, ROWS)],
        Sheet3=[],
    )
    assert found(book) == expected
    assert found(save(tmp_path, zipped("orders.xlsx", book.read_bytes()), "orders.zip")) == expected


def test_a_workbook_may_hold_numbers_as_text(tmp_path, expected):
    assert (
        found(write_workbook(tmp_path / "a.xlsx", Orders=[HEADER, *column(5, german)])) == expected
    )
    mixed = [
        ["700001", "10002", "", 4, "", price, 14001, "France"]
        for price in ("0,85", 1.234, "2,5", 1)
    ]
    trace = read_trace(write_workbook(tmp_path / "b.xlsx", Orders=[HEADER, *mixed]), skip_bad=True)
    assert [line.unit_price_minor for line in trace.baskets[0].lines] == [85, 123, 250, 100]


@pytest.mark.parametrize("decimal", [None, DecimalMark.COMMA])
def test_a_numeric_cell_has_its_value_whatever_the_text_cells_say(tmp_path, decimal):
    prices = ("2,55", 2.55, 1.125, "1.125")
    rows = [["700001", "10002", "", 4, "", price, 14001, "France"] for price in prices]
    book = write_workbook(tmp_path / "a.xlsx", Orders=[HEADER, *rows])
    (basket,) = read_trace(book, form=TableFormat(decimal=decimal)).baskets
    assert [line.unit_price_minor for line in basket.lines] == [255, 255, 112, 112_500]


@pytest.mark.parametrize("above", [0, 3, 70])
def test_an_error_names_the_row_of_a_sheet_that_starts_lower_down(tmp_path, above):
    rows = [HEADER, typed(ROWS[0]), [*ROWS[1][:3], "many", *ROWS[1][4:]]]
    book = write_workbook(
        tmp_path / "a.xlsx", Orders=[*[[]] * above, *([None, *row] for row in rows)]
    )
    with pytest.raises(DefiniteError, match=rf"line {above + 3} of the file.*Quantity"):
        read_trace(book)


def test_a_sheet_must_be_chosen_if_two_sheets_have_orders(tmp_path, expected):
    sheets = {"Year 1": [HEADER, *map(typed, ROWS)], "Year 2": [HEADER, typed(ROWS[0])]}
    book = write_workbook(tmp_path / "orders.xlsx", **sheets)
    with pytest.raises(DefiniteError, match=r"sheets 'Year 1', 'Year 2'.*--sheet"):
        read_trace(book)
    assert found(book, form=TableFormat(sheet="Year 1")) == expected
    with pytest.raises(
        DefiniteError, match="there is no sheet 'Year 3'; the sheets are 'Year 1', 'Year 2'"
    ):
        read_trace(book, form=TableFormat(sheet="Year 3"))


def test_a_pipe_can_be_read(tmp_path, expected):
    path = tmp_path / "pipe"
    os.mkfifo(path)
    writer = threading.Thread(target=path.write_bytes, args=(gzip.compress(text().encode()),))
    writer.start()
    assert found(path) == expected
    writer.join()


@pytest.mark.parametrize(
    ("content", "message", "choice"),
    [
        (
            text(column(5, lambda _: "1.234"), separator=";"),
            r"UnitPrice: '1\.234' may be 1\.234 or 1234.*--decimal",
            {"decimal": DecimalMark.COMMA},
        ),
        (
            text(column(5, lambda _: "1,234")),
            r"UnitPrice: '1,234' may be 1234 or 1\.234.*--decimal",
            {"decimal": DecimalMark.POINT},
        ),
        (
            text(column(7, lambda _: "Österreich")).encode("cp1250"),
            r"Country: '\ufffdsterreich' is not UTF-8.*--encoding",
            {"encoding": "cp1250"},
        ),
        (
            text(header=["Beleg", *HEADER[1:]]),
            "no column InvoiceNo among Beleg, StockCode.*--column InvoiceNo=NAME",
            {"columns": {"InvoiceNo": "beleg"}},
        ),
        (
            text(header=[*HEADER[:6], "Kunde", "Country"]),
            "no column CustomerID",
            {"columns": {"CustomerID": "Kunde"}},
        ),
    ],
)
def test_an_ambiguous_format_is_refused_until_an_option_settles_it(
    tmp_path, content, message, choice
):
    path = save(tmp_path, content)
    with pytest.raises(DefiniteError, match=message):
        read_trace(path)
    assert len(read_trace(path, form=TableFormat(**choice)).baskets) == 2


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (text()[len(",".join(HEADER)) + 1 :], "it has no header that names the columns InvoiceNo"),
        (zipped("a.csv", "x").replace(b"__MACOSX", b"__macosx"), "nor an archive of one file"),
        (b"\x28\xb5\x2f\xfd" + bytes(20), "zstd"),
        (b"\xd0\xcf\x11\xe0" + bytes(600), "neither a readable workbook"),
        (described(r'"FRAME 7\" WIDE"'), r"line 2 of the file\), not CSV .* quotation marks"),
        (text([[str(at), *row] for at, row in enumerate(ROWS)]), "9 cells, but the header has 8"),
        (text(column(3, lambda _: "(6)")), r"Quantity: '\(6\)' is not a whole number"),
        (gzip.compress(b"x" * 5_000, mtime=0)[:30], "cannot be read from its start"),
    ],
)
def test_an_unreadable_file_is_refused_with_the_cause(tmp_path, content, message):
    with pytest.raises(DefiniteError, match=message):
        read_trace(save(tmp_path, content))


def test_an_unknown_encoding_is_refused(tmp_path):
    with pytest.raises(DefiniteError, match="--encoding: there is no encoding 'latin-99'"):
        read_trace(save(tmp_path, text()), form=TableFormat(encoding="latin-99"))


@pytest.mark.parametrize(
    "opened",
    [
        '700009,22326,"LUNCH BOX,1,2011-03-16 12:00:00,4.95,14002,Norway',
        '"700009,22326,LUNCH BOX,1,2011-03-16 12:00:00,4.95,14002,Norway',
        '700009,22326,LUNCH BOX,1,2011-03-16 12:00:00,4.95,14002,"Norway',
        '700009,"22326,LUNCH BOX,1,2011-03-16 12:00:00,4.95,14002,Norway',
    ],
)
@pytest.mark.parametrize(
    "last",
    [
        "700010,22326,LUNCH BOX,1,2011-03-16 12:00:00,4.95,14002,Norway",
        '700010,22326,"LUNCH BOX, RED",1,2011-03-16 12:00:00,4.95,14002,Norway',
        '700010,22326,LUNCH BOX 5",1,2011-03-16 12:00:00,4.95,14002,Norway',
        '"700010","22326","LUNCH BOX","1","2011-03-16 12:00:00","4.95","14002","Norway"',
    ],
)
def test_an_unclosed_quote_never_hides_the_following_rows(tmp_path, opened, last):
    path = save(tmp_path, f"{text()}{opened}\n{text(ROWS * 20, ROWS[0])}{last}\n")
    with pytest.raises(DefiniteError, match="line 7 has a quotation mark that is never closed"):
        read_trace(path, skip_bad=True)
