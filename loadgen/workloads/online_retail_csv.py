"""Read a shop's orders, a table with the columns of "Online Retail", into baskets.

Credit notes are read too. Nothing in the data links a credit note to the order that it refunds, so
this module matches them. All other rows are skipped, and counted by reason.

Columns and peculiarities: D. Chen, "Online Retail", UCI Machine Learning Repository, 2015,
doi:10.24432/C5BW33 (CC BY 4.0).
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from decimal import ROUND_HALF_EVEN, Decimal
from enum import StrEnum
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from raytx.actors.models import AMOUNT_MINOR_MAX, QUANTITY_MAX
from raytx.errors import DefiniteError, ErrorCode, invalid_input
from raytx.loadgen.workloads.baskets import Basket, Baskets, Line
from raytx.tables.cells import AmbiguousError, Numbers
from raytx.tables.table import (
    ENCODING_EXAMPLES,
    READ_ERRORS,
    Table,
    TableError,
    TableFormat,
    TableRow,
    open_table,
    plain_name,
)

# The standard column names, taken from "Online Retail", each with the alternatives that other files
# such as "Online Retail II" use.
COLUMNS: Final[Mapping[str, Sequence[str]]] = {
    "InvoiceNo": ("Invoice", "Invoice Number", "Invoice ID"),
    "StockCode": ("SKU",),
    "Quantity": ("Qty",),
    "UnitPrice": ("Price",),
    "CustomerID": ("Customer No", "Customer Number"),
    "Country": (),
}
_REQUIRED = list(COLUMNS)[:-1]
# How R, SQL, pandas and spreadsheets write a missing value.
_MISSING = frozenset(
    {"", "na", "n/a", "#n/a", "nan", "none", "nil", "<na>", "nat"}
    | {"null", "\\n", "(null)", "[null]", "<null>"}
)
UNKNOWN_COUNTRY = "Unspecified"
BAD_ROWS_SHOWN = 5
# In a file sorted by invoice, an order's lines are at most this many orders apart.
ORDERS_AHEAD: Final = 100
_OUT_OF_SEQUENCE_MAX = 0.02
# In a file sorted by invoice, at least this fraction of the orders start with a different product
# than the previous order does. The same minimum applies to every other column that varies within an
# order.
_CHANGES_MIN = 0.1
_CACHE = 65_536

# Allow at most 12 digits, because a longer number may look like a card number, which the services
# refuse.
_SALE = re.compile(r"[0-9]{1,12}")
_CREDIT_NOTE = re.compile(r"[Cc][0-9]{1,12}")
_PRODUCT = re.compile(r"[0-9]{5}[A-Z]{0,2}")
_CUSTOMER = re.compile(r"([0-9]{1,12})([.,]0+)?")
_WHOLE = re.compile(r"([0-9]+)[.,]0+")


class Skipped(StrEnum):
    CREDIT_NOTE = "credit_note"
    OTHER_INVOICE = "other_invoice"
    QUANTITY_NOT_POSITIVE = "quantity_not_positive"
    # This includes prices below half a penny, which round to 0.
    PRICE_NOT_POSITIVE = "price_not_positive"
    NOT_A_PRODUCT = "not_a_product"
    NO_CUSTOMER = "no_customer"
    BAD_ROW = "bad_row"


_ROWS_OF: Final[Mapping[str, str]] = {
    Skipped.CREDIT_NOTE: "of credit notes",
    Skipped.OTHER_INVOICE: "whose InvoiceNo is not a number of at most 12 digits",
    Skipped.QUANTITY_NOT_POSITIVE: "whose Quantity is not above 0",
    Skipped.PRICE_NOT_POSITIVE: "whose UnitPrice is not above 0",
    Skipped.NOT_A_PRODUCT: "whose StockCode is not five digits and at most two letters",
    Skipped.NO_CUSTOMER: "without a CustomerID",
    Skipped.BAD_ROW: "that cannot be parsed",
}


class CreditNote(NamedTuple):
    """Returned goods, in positive quantities. `after` counts the orders that precede the note."""

    invoice: str
    customer: str
    after: int
    lines: list[Line]


@dataclass(slots=True)
class Trace:
    """A file's orders and credit notes in file order, and its row counts by category."""

    baskets: list[Basket]
    credit_notes: list[CreditNote]
    rows: int = 0
    skipped: Counter[str] = field(default_factory=Counter)
    # Descriptions of the first few bad rows.
    bad: list[str] = field(default_factory=list)

    def account(self) -> dict[str, Any]:
        skipped = {str(reason): rows for reason, rows in self.skipped.most_common()}
        return {"read": self.rows, "skipped": skipped, "bad": self.bad}

    def check_has_orders(self) -> None:
        """If the trace has no orders, raise E_INVALID_INPUT and say why its rows were skipped."""
        if self.baskets:
            return
        causes = "; ".join(
            f"{rows:,} {_ROWS_OF[reason]}"
            + (f", such as {self.bad[0]}" if reason == Skipped.BAD_ROW else "")
            for reason, rows in self.skipped.most_common()
        )
        raise invalid_input(
            f"trace: it has no order that can be placed, since all {self.rows:,} rows were "
            f"skipped: {causes}. Change these cells, or choose another column with --column"
            if self.rows
            else "trace: it has no rows below its header"
        )


class _BadRowError(Exception):
    """A row that cannot be parsed."""

    def __init__(self, problem: str, column: str = "") -> None:
        super().__init__(f"column {column}: {problem}" if column else problem)


def read_trace(
    path: Path,
    *,
    skip_bad: bool = False,
    orders_max: int | None = None,
    form: TableFormat | None = None,
) -> Trace:
    """Read a trace; with `skip_bad`, count the rows that cannot be parsed instead of raising.

    If the file is sorted by invoice, reading stops after the first `orders_max` orders.

    Raises:
        DefiniteError: E_TRACE_ROW naming row and column, E_INVALID_INPUT when the file cannot be
            opened.
    """
    form = form or TableFormat()
    sorter: _Sorter | None = None
    try:
        with open_table(path, form, partial(_is_header, form)) as table:
            sorter = _Sorter(table, _positions(table.header, form), skip_bad=skip_bad)
            for row in table.rows:
                sorter.add(row)
                if orders_max is not None and sorter.has_whole(orders_max):
                    break
    except FileNotFoundError:
        raise invalid_input(f"trace: there is no file {path}") from None
    except TableError as error:
        raise DefiniteError(ErrorCode.TRACE_ROW, f"trace: {path}: {error}") from None
    except READ_ERRORS as error:
        rows = sorter.trace.rows if sorter else 0
        where = f"after row {rows}" if rows else "from its start"
        raise invalid_input(f"trace: {path} cannot be read {where}: {error}") from None
    return sorter.trace


def _is_header(form: TableFormat, cells: Sequence[str]) -> bool:
    return all(_position(cells, name, form.columns.get(name)) >= 0 for name in _REQUIRED)


def _positions(header: TableRow, form: TableFormat) -> list[int]:
    """Return the position of each of `COLUMNS`, or -1 for an optional column that is absent."""
    found = [_position(header.cells, name, form.columns.get(name)) for name in COLUMNS]
    missing = [name for name, place in zip(_REQUIRED, found, strict=False) if place < 0]
    if not missing:
        return found
    needed = ", ".join(_REQUIRED)
    if not header.cells:
        raise TableError(f"it is empty; it needs a header naming {needed}")
    if missing == _REQUIRED:
        raise TableError(
            f"it has no header that names the columns {needed}; line {header.line} is "
            f"{','.join(header.cells)[:80]!r}: add a header, or map each name with --column"
        )
    raise TableError(
        f"the header (line {header.line}) has no column {missing[0]} among "
        f"{', '.join(filter(None, header.cells))[:200]}: name the column to use with --column "
        f"{missing[0]}=NAME"
    )


def _position(cells: Sequence[str], name: str, chosen: str | None) -> int:
    """Return a column's position by its standard name or a known alias, or -1 if it is absent."""
    stripped = [cell.strip() for cell in cells]
    wanted = chosen or name
    if wanted in stripped:
        return stripped.index(wanted)
    plain = [plain_name(cell) for cell in cells]
    names = map(plain_name, (wanted,) if chosen else (wanted, *COLUMNS[name]))
    return next((plain.index(each) for each in names if each in plain), -1)


class _Sorter:
    def __init__(self, table: Table, at: Sequence[int], *, skip_bad: bool) -> None:
        self.trace = Trace([], [])
        self._skip_bad = skip_bad
        self._at = at
        self._cells = _Cells(table.numbers)
        self._orders: dict[str, Basket] = {}
        # Reuse one object for equal lines, because ten years of orders have four million lines and
        # most are duplicates.
        self._line = lru_cache(_CACHE)(Line)
        self._notes: dict[str, CreditNote] = {}
        self._sequence = _Sequence(table.header.cells, at)

    def add(self, row: TableRow) -> None:
        self.trace.rows += 1
        try:
            reason = self._sort(row)
        except _BadRowError as error:
            reason = self._bad(f"row {self.trace.rows} (line {row.line} of the file), {error}")
        if reason is not None:
            self.trace.skipped[reason] += 1

    def has_whole(self, orders: int) -> bool:
        """Return whether all lines of the first `orders` orders have been read.

        That is the case once enough later orders have been seen in a file sorted by invoice. A file
        that is sorted by date, customer or country also keeps an order's lines together, and
        qualifies if its invoice numbers are in sequence. Any other file is read whole, because an
        order's lines could be anywhere in it.
        """
        return len(self._orders) >= orders + ORDERS_AHEAD and self._sequence.is_by_invoice()

    def _bad(self, problem: str) -> Skipped:
        if not self._skip_bad:
            raise DefiniteError(
                ErrorCode.TRACE_ROW, f"trace: {problem}; fix the row, or pass --skip-bad"
            )
        if len(self.trace.bad) < BAD_ROWS_SHOWN:
            self.trace.bad.append(problem)
        return Skipped.BAD_ROW

    def _sort(self, row: TableRow) -> Skipped | None:
        if row.problem:
            raise _BadRowError(row.problem)
        cells = row.cells
        invoice_at, sku_at, quantity_at, price_at, customer_at, country_at = self._at
        invoice = _name("InvoiceNo", cells[invoice_at])
        sku = _name("StockCode", cells[sku_at]).upper()
        quantity = self._cells.quantity(cells[quantity_at])
        price = self._cells.pence(cells[price_at])
        customer = _customer(cells[customer_at])
        if not invoice:
            raise _BadRowError("empty", "InvoiceNo")
        reason = _skip_reason(invoice, sku, quantity, price, customer)
        if reason is None:
            country = _country(cells[country_at]) if country_at >= 0 else UNKNOWN_COUNTRY
            if invoice not in self._orders:
                self._sequence.add(int(invoice), cells)
            self._sale(invoice, customer, country, self._line(sku, quantity, price))
        elif (
            reason is Skipped.CREDIT_NOTE
            and _skip_reason("0", sku, -quantity, price, customer) is None
        ):
            self._credit(invoice.upper(), customer, Line(sku, -quantity, price))
        return reason

    def _sale(self, invoice: str, customer: str, country: str, line: Line) -> None:
        order = self._orders.get(invoice)
        if order is None:
            order = self._orders[invoice] = Basket(invoice, customer, country, lines=[])
            self.trace.baskets.append(order)
        elif order.customer != customer:
            raise _BadRowError(f"invoice {invoice} has two customers", "CustomerID")
        order.lines.append(line)

    def _credit(self, invoice: str, customer: str, line: Line) -> None:
        note = self._notes.get(invoice)
        if note is None:
            note = self._notes[invoice] = CreditNote(invoice, customer, len(self._orders), lines=[])
            self.trace.credit_notes.append(note)
        if note.customer == customer:
            note.lines.append(line)


class _Sequence:
    """Detects from the first row of each order whether a file is sorted by invoice."""

    def __init__(self, names: Sequence[str], at: Sequence[int]) -> None:
        self._orders = 0
        self._fallen = 0
        self._invoice = 0
        self._cells: Sequence[str] = [""] * len(names)
        invoice, *_, customer, country = at
        # Sorting the file by a column that may differ within an order would scatter its lines.
        self._of_lines = [
            place
            for place, name in enumerate(map(plain_name, names))
            if place not in (invoice, customer, country) and not name.endswith(("date", "time"))
        ]
        self._changes: Counter[int] = Counter()

    def add(self, invoice: int, cells: Sequence[str]) -> None:
        self._orders += 1
        if invoice < self._invoice:
            self._fallen += 1
        for at in self._of_lines:
            if cells[at] != self._cells[at] and not _is_missing(cells[at]):
                self._changes[at] += 1
        self._invoice = invoice
        self._cells = cells

    def is_by_invoice(self) -> bool:
        """Return whether invoice numbers are monotonic while the other columns vary.

        Monotonic numbers alone are not enough. In a file sorted by another column, invoice numbers
        also rise for as long as that column stays the same.
        """
        out_of_sequence = min(self._fallen, self._orders - self._fallen)
        return (
            out_of_sequence <= self._orders * _OUT_OF_SEQUENCE_MAX
            and min(self._changes.values(), default=0) >= self._orders * _CHANGES_MIN
        )


def _skip_reason(
    invoice: str, sku: str, quantity: int, price: int, customer: str
) -> Skipped | None:
    if not _SALE.fullmatch(invoice):
        return Skipped.CREDIT_NOTE if _CREDIT_NOTE.fullmatch(invoice) else Skipped.OTHER_INVOICE
    if quantity <= 0:
        return Skipped.QUANTITY_NOT_POSITIVE
    if price <= 0:
        return Skipped.PRICE_NOT_POSITIVE
    if not _PRODUCT.fullmatch(sku):
        return Skipped.NOT_A_PRODUCT
    return None if customer else Skipped.NO_CUSTOMER


class _Cells:
    """Parses cells, and caches the results for frequent cells."""

    def __init__(self, numbers: Numbers) -> None:
        self._numbers = numbers
        # A numeric cell and a text with the same digits may be different numbers.
        self.quantity = lru_cache(_CACHE, typed=True)(self._quantity)
        self.pence = lru_cache(_CACHE, typed=True)(self._pence)

    def _quantity(self, text: str) -> int:
        number = self._number("Quantity", text)
        if number is None or number != number.to_integral_value():
            raise _BadRowError(f"{text[:40]!r} is not a whole number", "Quantity")
        if abs(number) > QUANTITY_MAX:
            raise _BadRowError(
                f"{number} is not between -{QUANTITY_MAX} and {QUANTITY_MAX}", "Quantity"
            )
        return int(number)

    def _pence(self, text: str) -> int:
        number = self._number("UnitPrice", text)
        if number is None:
            raise _BadRowError(
                f"{text[:40]!r} is not an amount in pounds with the table's decimal mark",
                "UnitPrice",
            )
        pence = int((number * 100).to_integral_value(ROUND_HALF_EVEN))
        if abs(pence) > AMOUNT_MINOR_MAX:
            raise _BadRowError(
                f"{text[:40]!r} is too large: the limit is {AMOUNT_MINOR_MAX} pence", "UnitPrice"
            )
        return pence

    def _number(self, column: str, text: str) -> Decimal | None:
        try:
            return self._numbers.read(text)
        except AmbiguousError as error:
            raise TableError(f"column {column}: {error}") from None


@lru_cache(_CACHE)
def _name(column: str, text: str) -> str:
    """Return an invoice or product code, without the ".0" that numeric tools add (536365.0)."""
    if "\N{REPLACEMENT CHARACTER}" in text:
        raise _BadRowError(
            f"{text[:40]!r} is not UTF-8: give the file's encoding with --encoding, such as "
            f"{ENCODING_EXAMPLES}",
            column,
        )
    found = _WHOLE.fullmatch(text.strip())
    return found[1] if found else text.strip()


def _is_missing(cell: str) -> bool:
    return cell.strip().lower() in _MISSING


@lru_cache(_CACHE)
def _customer(text: str) -> str:
    found = _CUSTOMER.fullmatch(text.strip())
    if not found and not _is_missing(text):
        raise _BadRowError(f"{text[:40]!r} is not a number of at most 12 digits", "CustomerID")
    return found[1] if found else ""


@lru_cache(_CACHE)
def _country(text: str) -> str:
    country = _name("Country", text)
    # "NA" is Namibia's code, not a missing value.
    return UNKNOWN_COUNTRY if _is_missing(country) and country != "NA" else country


class Return(NamedTuple):
    """The part of a credit note that refunds the basket at position `order`.

    `after` is the number of orders before the note, in file order.
    """

    note: str
    after: int
    order: int
    lines: tuple[Line, ...]


class Returns(NamedTuple):
    """Matched returns in file order, and the number of credit note lines that match no sale."""

    matched: Sequence[Return]
    unmatched_lines: int


@dataclass(slots=True)
class _Sold:
    """Units of one order line that can still be returned."""

    order: int
    left: int


# The customer, SKU and price.
_Goods = tuple[str, str, int]


def match_returns(baskets: Baskets, notes: Sequence[CreditNote]) -> Returns:
    """Match every credit note line to the most recent suitable order line before it.

    An order line is suitable if it has the same customer, SKU and price as the credit note line,
    and enough units that have not been returned yet. Returns of goods sold before the trace begins
    stay unmatched.
    """
    wanted = {
        (note.customer, line.sku, line.unit_price_minor) for note in notes for line in note.lines
    }
    sold: defaultdict[_Goods, list[_Sold]] = defaultdict(list)
    position = 0
    unmatched = 0
    matched: list[Return] = []
    for note in notes:
        for order in range(position, note.after):
            for line in baskets[order].lines:
                if (goods := (baskets[order].customer, line.sku, line.unit_price_minor)) in wanted:
                    sold[goods].append(_Sold(order, line.quantity))
        position = max(position, note.after)
        by_order: defaultdict[int, list[Line]] = defaultdict(list)
        for line in note.lines:
            sales = reversed(sold[note.customer, line.sku, line.unit_price_minor])
            if sale := next((sale for sale in sales if sale.left >= line.quantity), None):
                sale.left -= line.quantity
                by_order[sale.order].append(line)
            else:
                unmatched += 1
        for order, lines in sorted(by_order.items()):
            matched.append(Return(note.invoice, note.after, order, tuple(lines)))
    return Returns(matched, unmatched)
