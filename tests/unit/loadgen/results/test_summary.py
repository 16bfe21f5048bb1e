from __future__ import annotations

import io
import json
import re
from array import array

import pytest
from rich.console import Console

from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.clients.cpu_usage import CpuSample, Usage
from raytx.loadgen.clients.ended_orders import EndedOrder
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.results.summary import Summary
from raytx.loadgen.workloads.workload import RETURN_ITEMS, Answer


class Audit:
    def __init__(self, ok=True):
        self.ok = ok

    def to_json(self):
        return {
            "ok": self.ok,
            "violations": 0 if self.ok else 2,
            "open": 0,
            "totals": {"units_sold": 12},
            "worst_violation": None if self.ok else "stock",
        }


def wrong():
    report = CheckReport()
    report.add(Invariant.KEPT, "key", "told COMMITTED, the log says ABORTED")
    return report


def summary(**changes):
    tally = Tally(wall_s=2.0, window_s=2.0, ended_in_window=10)
    for answer, code, times in (
        (Answer.COMMITTED, "", 7),
        (Answer.ABORTED, "OUT_OF_STOCK", 2),
        (Answer.ABORTED, "E_TIMEOUT", 1),
    ):
        tally.by_flow["place_order"].add(answer, code, times)
    for latency_us in (1_000, 2_000, 3_000, 100_000):
        tally.latencies.record_value(latency_us)
    usage = Usage(restarts=1)
    usage.cpu_s.update({"client": 0.001, "orchestrator": 0.002, "log": 0.0005})
    values = {
        "run": "run",
        "placed": {"orders": 10, "lines": 30, "units": 90, "amount_minor": 12_345},
        "tally": tally,
        "usage": usage,
        "audit": Audit(),
        "check": CheckReport(),
        "seed": 1,
        "settings": {"concurrency": 4},
    }
    return Summary(**{**values, **changes})


def test_the_json_has_the_documented_names_and_units():
    plain = json.loads(json.dumps(summary().to_json()))
    assert {name: plain[name] for name in ("orders", "lines", "units", "amount_minor")} == {
        "orders": 10,
        "lines": 30,
        "units": 90,
        "amount_minor": 12_345,
    }
    assert plain["committed"] == 7
    assert plain["aborted"] == 3
    assert plain["unknown"] == 0
    assert plain["rejected"] == 0
    assert plain["aborted_by_code"] == {"OUT_OF_STOCK": 2, "E_TIMEOUT": 1}
    assert plain["wall_s"] == 2.0
    assert plain["orders_per_s"] == 5.0
    assert plain["cpu_us_per_order"] == {
        "client": 100.0,
        "log": 50.0,
        "orchestrator": 200.0,
        "total": 350.0,
    }
    assert plain["latency_ms"]["p50"] == pytest.approx(2.0, rel=0.01)
    assert plain["latency_ms"]["max"] == pytest.approx(100.0, rel=0.01)
    assert list(plain["latency_ms"]) == ["p50", "p90", "p99", "p999", "max"]
    assert plain["audit"]["ok"] is True
    assert plain["restarts"] == 1
    assert plain["wrong_outcomes"] == []
    assert plain["seed"] == 1
    assert plain["history"]["ok"] is True
    assert "rows" not in plain
    assert "returns" not in plain


def test_cpu_time_is_divided_by_the_orders_processed():
    """Refusals are cheap: if they counted as orders, an overloaded deployment would look cheap."""
    made = summary()
    made.tally.by_flow["place_order"].add(Answer.REJECTED, "E_OVERLOADED", 30)
    made.tally.by_flow["place_order"].add(Answer.UNKNOWN, "E_PENDING", 5)
    assert made.to_json()["cpu_us_per_order"] == {
        "client": 100.0,
        "log": 50.0,
        "orchestrator": 200.0,
        "total": 350.0,
    }


def test_without_processed_orders_there_is_no_cost_per_order():
    made = summary(tally=Tally())
    made.tally.by_flow["place_order"].add(Answer.REJECTED, "E_OVERLOADED", 30)
    assert made.to_json()["cpu_us_per_order"] == {}
    out = io.StringIO()
    Console(file=out, width=160).print(made.render())
    assert "CPU µs/order" in out.getvalue()


def test_returns_and_rows_are_reported_separately():
    made = summary(
        unmatched_return_lines=4,
        skipped_returns=2,
        rows={"read": 9, "skipped": {"credit_note": 1}, "bad": []},
    )
    made.tally.by_flow[RETURN_ITEMS].add(Answer.COMMITTED, "", 3)
    plain = made.to_json()
    assert plain["committed"] == 7
    assert plain["returns"]["placed"] == 3
    assert plain["returns"]["committed"] == 3
    assert plain["returns"]["skipped"] == 2
    assert plain["returns"]["unmatched_lines"] == 4
    assert plain["rows"]["skipped"] == {"credit_note": 1}


def test_aborts_do_not_fail_a_run_but_other_errors_do():
    assert summary().ok
    assert not summary(audit=Audit(ok=False)).ok
    assert not summary(check=wrong()).ok
    rejected = summary()
    rejected.tally.by_flow["place_order"].add(Answer.REJECTED, "E_INVALID_INPUT")
    assert not rejected.ok


def test_a_run_that_ended_within_its_warm_up_has_measured_nothing_and_says_so():
    tally = Tally(wall_s=1.0)
    tally.by_flow["place_order"].add(Answer.COMMITTED, "", 100)
    early = summary(tally=tally, settings={"warm_up_s": 60.0})
    assert not early.ok
    assert [note[:82] for note in early.to_json()["notes"]] == [
        "nothing was measured: every order began within the warm-up of 60 s: lower --warm-u"
    ]
    refused = summary(tally=tally)
    # Some orders arrived after the warm-up and were refused.
    tally.record_lateness(array("q", [10]))
    assert refused.ok
    assert refused.all_notes() == []


def test_wrong_outcomes_are_reported():
    plain = summary(check=wrong()).to_json()
    assert plain["wrong_outcomes"] == ["K key: told COMMITTED, the log says ABORTED"]
    assert plain["wrong_outcomes_count"] == 1
    assert plain["history"]["by_invariant"]["K"] == 1


def test_latencies_that_are_lower_bounds_are_counted_and_named():
    assert summary().to_json()["latency_censored"] == 0
    made = summary(notes=["another one"])
    made.tally.censored = 3
    plain = made.to_json()
    assert plain["latency_censored"] == 3
    assert plain["notes"] == [
        (
            "3 measured orders had no outcome: their latency is the time spent waiting, "
            "so percentiles are lower bounds"
        ),
        "another one",
    ]
    out = io.StringIO()
    Console(file=out, width=160).print(made.render())
    assert "note: 3 measured orders had no outcome" in out.getvalue()


def test_a_run_whose_submits_were_mostly_retries_gets_a_warning():
    made = summary()
    orders = sum(made.tally.orders.outcomes.values())
    made.tally.repeats = orders // 20
    assert not [note for note in made.all_notes() if "retries" in note]
    made.tally.repeats = orders
    assert [
        note
        for note in made.all_notes()
        if f"{orders:,} submits of {orders:,} orders were retries" in note
    ]


def late(*lateness_ms):
    made = summary()
    made.tally.record_lateness(array("q", [round(late_ms * 1_000) for late_ms in lateness_ms]))
    return made


def test_an_open_loop_reports_the_lateness_of_the_generator():
    assert summary().to_json()["lateness_ms"] is None
    plain = late(*[1.0] * 98, 3.0, 7.0).to_json()
    assert plain["lateness_ms"] == {
        "p99": pytest.approx(3.0, rel=0.001),
        "max": pytest.approx(7.0, rel=0.001),
    }
    assert plain["notes"] == []
    out = io.StringIO()
    Console(file=out, width=160).print(late(3.0, 7.0).render())
    assert "lateness ms" in out.getvalue()


def test_a_generator_that_falls_behind_gets_a_warning_if_it_affects_the_latency():
    # p99 of the latencies is 100 ms
    (note,) = late(*[40.0] * 99, 80.0).to_json()["notes"]
    assert note.startswith(
        "the load generator was late: "
        "1 % of the orders were submitted 40.0 ms or more after their arrival"
    )
    assert "(at most 80.0 ms)" in note
    # This lateness is within the limit.
    assert late(9.9).to_json()["notes"] == []
    made = late(40.0)
    made.tally.latencies.record_value(5_000_000, 100)
    # The lateness is less than a tenth of p99.
    assert made.to_json()["notes"] == []


def test_a_run_without_an_outcome_has_no_latency():
    plain = summary(tally=Tally()).to_json()
    assert plain["latency_ms"] == {"p50": 0.0, "p90": 0.0, "p99": 0.0, "p999": 0.0, "max": 0.0}
    assert plain["orders_per_s"] == 0.0


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({}, "audit ok"),
        ({"audit": Audit(ok=False)}, "audit FAILED"),
        ({"check": wrong()}, "WRONG OUTCOME K key: told"),
        ({}, "history ok"),
        ({"check": wrong()}, "history BROKEN"),
    ],
)
def test_the_tables_show_outcomes_and_the_audit(changes, text):
    out = io.StringIO()
    Console(file=out, width=160).print(summary(**changes).render())
    assert text in out.getvalue()
    assert "OUT_OF_STOCK" in out.getvalue()


def test_a_refusal_fails_the_run_unless_it_is_due_to_overload():
    tally = Tally(wall_s=1.0)
    tally.by_flow["place_order"].add(Answer.REJECTED, "E_OVERLOADED", 5)
    assert summary(tally=tally).ok
    tally.by_flow["place_order"].add(Answer.REJECTED, "E_INVALID_INPUT")
    assert not summary(tally=tally).ok


@pytest.mark.parametrize(
    ("busy", "own_s", "is_noted"), [(1.0, 2.0, True), (1.0, 7.5, False), (0.6, 1.0, False)]
)
def test_other_programs_are_named_only_if_they_filled_the_machine(
    monkeypatch, busy, own_s, is_noted
):
    monkeypatch.setattr("os.cpu_count", lambda: 4)
    samples = [CpuSample(0, {}, 0.0), CpuSample(2 * 10**9, {"log": own_s}, busy)]
    notes = summary(usage=Usage(samples=samples)).all_notes()
    assert ["took 75% of its CPU" in note for note in notes] == ([True] if is_noted else [])


def test_the_latencies_of_all_orders_agree_with_those_of_their_only_outcome():
    ends_s = (0.913622, 0.876097, 0.5058)
    tally = Tally()
    tally.record(array("q", [round(end_s * 1e6) for end_s in ends_s]), 0, warm=True)
    ended = [EndedOrder("key", "place_order", 0, end_s, Answer.COMMITTED) for end_s in ends_s]
    refused = EndedOrder("key", "place_order", 0, 0.001, Answer.REJECTED)
    plain = summary(tally=tally, ended=[*ended, refused]).to_json()
    (second,) = plain["seconds"]
    assert plain["latency_ms"] == plain["committed_latency_ms"]
    assert second["p50_ms"] == second["committed_p50_ms"] == 876.097
    assert second["max_ms"] == second["committed_p99_ms"] == 913.622


def test_a_low_rate_is_not_rounded_to_zero():
    out = io.StringIO()
    slow = summary(tally=Tally(window_s=10.0, ended_in_window=4, committed_in_window=3))
    Console(file=out, width=160).print(slow.render())
    assert re.search(r"committed/s\W+0\.3 .*\n.*outcomes/s\W+0\.4 ", out.getvalue())
