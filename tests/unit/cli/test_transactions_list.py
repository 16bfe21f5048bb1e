"""A page of transactions as a table of a given width."""

from __future__ import annotations

import io

import msgspec
import pytest
from rich.console import Console

from raytx.cli.output import print_result
from raytx.cli.transactions import transactions_table
from raytx.orchestrator.transaction_log.reader import TransactionSummary
from raytx.wire.records import Parked

NOW = 1_700_000_000_000
ID = "018bcfe5680007000000010000000001"
ABORTED = TransactionSummary(
    ID,
    "key",
    "place_order",
    version=1,
    state="aborted",
    business_key="order-1",
    began_ms=NOW - 200_000,
    deadline_ms=NOW,
    decided_ms=NOW,
    ended_ms=NOW,
    code="OUT_OF_STOCK",
    message="none",
    service="inventory",
    step="reserve",
    attempts=1,
    parked=False,
)
PARKED = msgspec.structs.replace(
    ABORTED,
    state="committing",
    code="",
    service="",
    step="",
    business_key="tok_secret",
    parked=True,
    parked_steps=[Parked(ID, "notify", "UNDELIVERABLE", "nobody", NOW, "notification")],
)


def drawn(*found: TransactionSummary, width: int = 80) -> list[str]:
    sheet = io.StringIO()
    Console(file=sheet, width=width).print(transactions_table(found, NOW, width))
    return [line.rstrip() for line in sheet.getvalue().splitlines()]


def at(number: int, **changes: object) -> TransactionSummary:
    return msgspec.structs.replace(ABORTED, transaction=f"{int(ID, 16) + number:032x}", **changes)


@pytest.mark.parametrize(
    ("one", "told"),
    [
        (ABORTED, ("order-1", "aborted", "place_order", "OUT_OF_STOCK")),
        (PARKED, ("tok_secret", "committing parked", "place_order", "UNDELIVERABLE")),
        (at(2, business_key="", state="preparing", code=""), ("key", "preparing", "place_order")),
        (at(3, version=2, code="E_TIMEOUT"), ("order-1", "place_order v2", "E_TIMEOUT")),
        (
            at(4, business_key="kunde-0000815-2023", flow="return_items"),
            ("kunde-0000815-2023", "return_items", "OUT_OF_STOCK"),
        ),
        (
            at(5, flow="", state="aborted", code="E_CANCELLED"),
            ("order-1", "aborted", "E_CANCELLED"),
        ),
    ],
)
def test_a_terminal_of_80_columns_shows_the_most_important_values(
    one: TransactionSummary, told: tuple[str, ...]
) -> None:
    _, line = drawn(one)
    assert one.transaction.startswith(line.split()[0])
    assert [word for word in told if f"  {word}" not in line] == []


@pytest.mark.parametrize("width", [80, 100, 130, 200])
def test_a_long_text_is_wrapped(width: int) -> None:
    header, *lines = drawn(ABORTED, at(1, business_key="k" * 70), width=width)
    assert max(map(len, lines)) <= width
    assert sum(line.count("k") - line.count("stock") for line in lines) == 70
    assert header.startswith("transaction")


def test_a_wide_terminal_shows_more_columns() -> None:
    (_, line) = drawn(ABORTED, width=200)
    assert line.split("  ")[0] == ID
    for word in ("place_order v1", "order-1", "2023-11-14T22:10:00.000Z", "inventory/reserve"):
        assert word in line


def test_values_and_redrives_only_add_columns_at_the_end() -> None:
    def headers(*more):
        table = transactions_table([at(0, state="committed", code="")], NOW, 200, *more)
        return [column.header for column in table.columns]

    assert headers({ID: 1}, {ID: "new"}) == [*headers(), "returned", "note"]


@pytest.mark.parametrize("errors", ["strict", "surrogateescape"])
def test_text_that_stdout_cannot_encode_is_escaped(errors: str, monkeypatch) -> None:
    out = io.TextIOWrapper(io.BytesIO(), "ascii", errors)
    monkeypatch.setattr("sys.stdout", out)
    table = transactions_table([at(0, business_key="café")], NOW, 200, {ID: "5 €"})
    print_result({}, table, as_json=False)
    assert all(word in out.buffer.getvalue() for word in (rb"caf\xe9", rb"5 \u20ac"))


def test_a_key_that_was_only_cancelled_has_no_flow_or_version():
    _, row = drawn(at(0, flow="", version=0), width=200)
    assert row.split()[1:3] == ["aborted", "-"]
