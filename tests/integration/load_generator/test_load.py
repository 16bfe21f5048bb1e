"""`raytx load` as a user runs it: here with a deployment in the command's process."""

from __future__ import annotations

import json
from collections import Counter

from integration.load_command import raytx
from raytx.loadgen.clients.history import read_history
from raytx.loadgen.workloads.workload import Answer

HEADER = "InvoiceNo,StockCode,Description,Quantity,InvoiceDate,UnitPrice,CustomerID,Country\n"


def write_trace(path, orders=120):
    lines = [HEADER]
    for number in range(orders):
        invoice = 540_000 + number
        customer = 12_400 + number % 7
        minute = number % 60
        for sku, price in (("22423", "12.75"), ("85099b", "1.95"), ("85099B", "1.65")):
            lines.append(
                f"{invoice},{sku},,2,2011-01-05 09:{minute:02d}:00,{price},{customer},France\n"
            )
        if number % 10 == 9:
            lines.append(f"C{invoice},22423,,-1,2011-01-05 10:00:00,12.75,{customer},France\n")
    path.write_text("".join(lines))


def test_a_trace_with_returns_can_be_replayed_twice_on_the_same_data(postgres_url, tmp_path):
    trace = tmp_path / "trace.csv"
    options = ["--orders", 200, "--returns", "--shards", 2, "--in-process", "--json"]
    write_trace(trace)
    for run in (1, 2):
        ended = raytx("load", "--trace", trace, "--data", postgres_url, *options)
        assert ended.returncode == 0, ended.stderr
        plain = json.loads(ended.stdout)
        assert plain["orders"] == 200
        assert plain["lines"] == 600
        assert plain["units"] == 1_200
        assert plain["committed"] == 200
        assert plain["aborted"] == 0
        assert plain["unknown"] == 0
        assert plain["amount_minor"] == 200 * 2 * (1_275 + 195 + 165)
        assert plain["returns"]["placed"] == 20
        assert plain["returns"]["committed"] == 20
        assert plain["rows"]["skipped"] == {"credit_note": 12}
        assert plain["wrong_outcomes"] == []
        audit = plain["audit"]
        assert (audit["ok"], audit["committed"], audit["open"]) == (True, 200 * run, 0)
        assert audit["units_sold"] == 1_200 * run
        assert audit["units_returned"] == 20 * run
        assert audit["units_on_hand"] == 20 * run
        assert audit["captured_minor"] == run * plain["amount_minor"]


def test_short_stock_and_faults_abort_orders_and_the_audit_is_ok(postgres_url, tmp_path):
    ended = raytx(
        "load",
        "--orders",
        400,
        "--lines",
        "1-3",
        "--seed",
        3,
        "--stock-share",
        "0.5",
        "--concurrency",
        64,
        "--fault",
        "payment.decline=0.05",
        "--fault",
        "shipping.lose_reply=0.01",
        "--data",
        postgres_url,
        "--in-process",
        "--watch",
        "--history",
        tmp_path / "history.jsonl",
        "--json",
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    plain = json.loads(ended.stdout)
    counts = plain["history"]["counts"]
    assert counts["reads"] > 0
    assert counts["versions_read"] > 0
    assert counts["refusals_compared"] > 0
    history = read_history([tmp_path / "history.jsonl"])
    told = Counter(one.outcome for one in history.operations if one.saga == "place_order")
    assert told[Answer.COMMITTED] == plain["committed"]
    assert told[Answer.ABORTED] == plain["aborted"]
    assert len(history.operations) == counts["operations"]
    assert len(history.reads) == counts["reads"]
    assert history.killed == []
    assert plain["committed"] + plain["aborted"] == 400
    assert plain["aborted_by_code"]["OUT_OF_STOCK"] > 0
    assert plain["aborted_by_code"]["SIMULATED_DECLINE"] > 0
    assert plain["audit"]["committed"] == plain["committed"]


def test_a_broken_trace_places_no_orders(tmp_path):
    trace = tmp_path / "trace.csv"
    data = tmp_path / "data"
    trace.write_text(HEADER + "540000,22423,,two,2011-01-05 09:00:00,12.75,12400,France\n")
    ended = raytx("load", "--trace", trace, "--data", data, "--json")
    assert ended.returncode == 2
    assert ended.stdout == ""
    assert "row 1" in ended.stderr
    assert "column Quantity" in ended.stderr
    assert not data.exists()
