"""`raytx load --dry-run` without a deployment, and the options for a table's format."""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

from raytx.cli.load import parse_columns
from raytx.cli.main import cli
from raytx.errors import DefiniteError
from raytx.loadgen.load_options import standard_columns
from raytx.loadgen.load_plan import LoadPlan, prepare
from raytx.loadgen.workloads.baskets import Basket

HEADER = "Beleg;StockCode;Quantity;Price;Customer ID;Country"
ORDERS = f"""{HEADER}
700001;10002;48;1.250;14001;Österreich
700001;21791;x;1.250;14001;Österreich
C700002;10002;-8;1.250;14001;Österreich
700003;10002;5;1.250;;Österreich
"""
SAID = ("--column", "invoiceno=Beleg", "--decimal", "point", "--encoding", "latin-1", "--skip-bad")


def tell(tmp_path, *options):
    ended = CliRunner().invoke(
        cli, ["load", "--dry-run", "--data", str(tmp_path / "data"), *map(str, options)]
    )
    assert not (tmp_path / "data").exists()
    return ended


def orders(tmp_path):
    path = tmp_path / "orders.csv"
    path.write_bytes(ORDERS.encode("latin-1"))
    return path


def test_a_dry_run_reports_the_orders_to_place_and_the_skipped_rows(tmp_path):
    ended = tell(tmp_path, "--trace", orders(tmp_path), "--returns", "--json", *SAID)
    assert ended.exit_code == 0
    assert json.loads(ended.stdout) == {
        "orders": 1,
        "lines": 1,
        "units": 48,
        "amount_minor": 48 * 125,
        "returns": {"placed": 1, "unmatched_lines": 0},
        "rows": {
            "read": 4,
            "skipped": {"bad_row": 1, "credit_note": 1, "no_customer": 1},
            "bad": ["row 2 (line 3 of the file), column Quantity: 'x' is not a whole number"],
        },
    }


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ("INV-7;10002;4;2;14001", "2 rows were skipped: 2 whose InvoiceNo is not a number"),
        ("700 001;10002;4;2;14001", "2 whose InvoiceNo is not a number"),
        ("C700001;10002;-4;2;14001", "2 of credit notes"),
        ("700001;MUG-RED;4;2;14001", "2 whose StockCode is not five digits"),
        ("700001;10002;-4;2;14001", "2 whose Quantity is not above 0"),
        ("700001;10002;4;0;14001", "2 whose UnitPrice is not above 0"),
        ("700001;10002;4;2;NULL", "2 without a CustomerID"),
        ("700001;10002;four;2;14001", "2 that cannot be parsed, such as row 1 (line 2"),
        ("700001;POST;1;2;14001\n700002;10002;4;2;", "two letters; 2 without a CustomerID"),
        ("", "it has no rows below its header"),
    ],
)
def test_a_trace_without_an_order_is_refused_with_the_cause(tmp_path, row, cause):
    path = tmp_path / "orders.csv"
    path.write_text(f"Invoice;StockCode;Quantity;Price;Customer ID\n{row}\n{row}\n")
    ended = tell(tmp_path, "--trace", path, "--skip-bad", "--json")
    error = json.loads(ended.stderr)["error"]
    assert ended.exit_code == 2
    assert error["code"] == "E_INVALID_INPUT"
    assert cause in error["message"]


def test_the_text_output_says_the_same_as_the_json(tmp_path):
    shown = tell(tmp_path, "--trace", orders(tmp_path), *SAID).stdout
    assert "nothing was placed" in shown
    assert "1 left out: no customer" in shown


def test_text_from_a_file_is_not_treated_as_markup(tmp_path):
    path = tmp_path / "orders.csv"
    path.write_text(
        "InvoiceNo,StockCode,Quantity,UnitPrice,CustomerID\n1,10002,1,1,14001\n1,10002,[/red],1,14001\n"
    )
    assert "[/red]" in tell(tmp_path, "--trace", path, "--skip-bad").stdout
    path.write_text("time,[/n]\n0,5\n1,5\n")
    assert "[/n]" in tell(tmp_path, "--arrivals", path).stdout


def test_a_dry_run_reports_how_the_arrivals_were_interpreted(tmp_path):
    path = tmp_path / "arrivals.csv"
    path.write_text("at,Bestellungen\n2011-04-03 10:00,5\n2011-04-03 10:01,7\n")
    shown = json.loads(tell(tmp_path, "--arrivals", path, "--json").stdout)
    assert shown["orders"] == 2
    assert shown["arrivals"] == {"count": 2, "duration_s": 60.0, "rate_per_s": 0.033333}
    assert "--column count=Bestellungen" in shown["notes"][0]
    shown = json.loads(
        tell(tmp_path, "--arrivals", path, "--json", "--column", "count=bestellungen").stdout
    )
    assert shown["arrivals"]["count"] == 12


def test_the_order_count_of_a_timed_closed_loop_is_unknown(tmp_path):
    assert json.loads(tell(tmp_path, "--duration", 0.01, "--lines", 1, "--json").stdout) == {
        "orders": None
    }
    assert "as many as complete" in tell(tmp_path, "--duration", 0.01).stdout
    assert json.loads(tell(tmp_path, "--orders", 7, "--json").stdout)["orders"] == 7


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--save", "x.json"), "--dry-run has no result"),
        (("--sheet", "Orders"), "give --trace or --arrivals"),
        (("--column", "count=n"), "give --trace or --arrivals"),
        (("--trace", "none.csv"), "there is no file none.csv"),
    ],
)
def test_an_option_that_would_be_ignored_is_refused(tmp_path, options, message):
    ended = tell(tmp_path, *options)
    assert ended.exit_code == 2
    assert message in ended.stderr


@pytest.mark.parametrize(
    "text", ["Kunde", "CustomerID", "CustomerID=", "=Kunde", "Kunde=CustomerID"]
)
def test_an_unknown_column_name_is_refused(text):
    with pytest.raises(
        DefiniteError, match=r"--column: .*CustomerID=Kunde.*InvoiceNo.*time, count"
    ):
        standard_columns(parse_columns([text]))


def test_a_trace_is_read_once_and_split_among_the_processes(tmp_path):
    baskets = [Basket(str(number), "14001", "Norway", lines=[]) for number in range(5)]
    plan = LoadPlan(data=tmp_path, app="a:b", trace=tmp_path / "not read again", processes=2)
    parts = [prepare(plan.share(index), "run", baskets[index::2]).workload for index in range(2)]
    assert [part.orders for part in parts] == [3, 2]
    assert parts[1].order_id(0) == "run-1-0"
