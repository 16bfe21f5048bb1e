"""The arithmetic of the benchmarks: order of the runs, medians, ratios, invalid results."""

from __future__ import annotations

import json
from contextlib import ExitStack

import pytest
from rich.console import Console
from typer.testing import CliRunner

from benchmarks import comparisons
from benchmarks.__main__ import cli, render, to_json
from benchmarks.comparisons import BENCHMARKS, BenchmarkOptions, missing
from benchmarks.paired_runs import (
    FailedRunError,
    Ratio,
    all_ok,
    alternate,
    compare,
    median_of,
    ratio,
)
from benchmarks.run_plan import FLOWS, Measured, Plan, System
from raytx.orchestrator.errors import DefiniteError


def measured(per_s: float, *, ok: bool = True, **figures: float) -> Measured:
    return Measured(
        ok=ok,
        orders=100,
        committed=100,
        wall_s=100 / per_s,
        latency_ms={"p99": 5.0},
        cpu_us_per_order={"log": 10.0, "client": 20.0},
        figures=figures,
    )


def prepared(name: str, **options) -> comparisons.Comparison:
    with ExitStack() as undo:
        return BENCHMARKS[name](BenchmarkOptions(name=name, **options), undo)


def test_variants_alternate_and_their_order_reverses_each_round() -> None:
    ran: list[System] = []

    def execute(plan: Plan) -> Measured:
        ran.append(plan.system)
        return measured(len(ran))

    sides = {"a": Plan(system=System.RAYTX), "b": Plan(system=System.FLOOR)}
    rounds = alternate(sides, 3, execute)
    assert [system.value for system in ran] == [
        "raytx",
        "floor",
        "floor",
        "raytx",
        "raytx",
        "floor",
    ]
    assert [run.orders_per_s for run in rounds["a"]] == pytest.approx([1, 4, 5])


def test_a_drift_that_affects_both_variants_cancels_out() -> None:
    rounds = {
        "a": [measured(900), measured(300), measured(600)],
        "b": [measured(300), measured(100), measured(200)],
    }
    assert ratio(rounds, "a", "b", "orders_per_s") == pytest.approx(Ratio(3.0, 3.0, 3.0))


def test_a_ratio_has_the_median_and_the_range_of_the_rounds() -> None:
    rounds = {
        "a": [measured(100), measured(400), measured(300)],
        "b": [measured(100), measured(100), measured(100)],
    }
    assert ratio(rounds, "a", "b", "orders_per_s") == pytest.approx(Ratio(3.0, 1.0, 4.0))


def test_a_missing_measurement_has_neither_median_nor_ratio() -> None:
    rounds = {"a": [measured(1)], "b": [measured(1, fsyncs=0.0)]}
    assert median_of(rounds["a"], "fsyncs") is None
    assert ratio(rounds, "a", "b", "fsyncs") is None
    assert ratio({"a": [measured(1, fsyncs=1.0)], "b": rounds["b"]}, "a", "b", "fsyncs") is None, (
        "divided by nothing"
    )


def test_metrics_are_looked_up_by_name() -> None:
    run = measured(50, rss=3.0)
    assert run.value("orders_per_s") == pytest.approx(50)
    assert run.value("latency_ms.p99") == 5
    assert run.value("cpu_us_per_order.total") == 30
    assert run.value("cpu_us_per_order.log") == 10
    assert run.value("rss") == 3
    with pytest.raises(KeyError):
        run.value("latency_ms.p42")


def test_one_invalid_run_invalidates_the_result() -> None:
    comparison = prepared("floor")
    good = {"raytx": [measured(2), measured(2)], "floor": [measured(4), measured(4)]}
    bad = {**good, "raytx": [measured(2), measured(2, ok=False)]}
    assert all_ok(good)
    assert not all_ok(bad)
    assert to_json("floor", comparison, good, {})["ok"] is True
    assert to_json("floor", comparison, bad, {})["ok"] is False
    assert "NOT VALID" in shown(comparison, bad, {})
    assert "NOT VALID" not in shown(comparison, good, {})


def test_an_invalid_run_before_or_after_the_rounds_invalidates_the_result() -> None:
    comparison = prepared("floor")
    good = {"raytx": [measured(2)], "floor": [measured(4)]}
    once = {"approve": [measured(2, ok=False, approved_per_s=7.0)]}
    assert to_json("floor", comparison, good, once)["ok"] is False
    assert "approved_per_s" in shown(comparison, good, once)
    assert "NOT VALID" in shown(comparison, good, once)


def shown(comparison: comparisons.Comparison, *rounds: dict[str, list[Measured]]) -> str:
    console = Console(width=200)
    with console.capture() as captured:
        console.print(render("memory", comparison, *rounds))
    return captured.get()


def test_the_json_has_runs_medians_and_ratios() -> None:
    rounds = {
        "raytx": [measured(2), measured(3), measured(4)],
        "floor": [measured(8), measured(12), measured(8)],
    }
    plain = json.loads(json.dumps(to_json("floor", prepared("floor"), rounds, {})))
    assert plain["sides"]["raytx"]["median"]["orders_per_s"] == pytest.approx(3)
    assert plain["sides"]["raytx"]["ratio"]["orders_per_s"] == pytest.approx(
        {"median": 0.25, "least": 0.25, "most": 0.5}
    )
    assert len(plain["sides"]["floor"]["runs"]) == 3


def test_every_comparison_shows_only_existing_metrics() -> None:
    options = {"transactions": [5], "count": [1, 2], "rate": 500, "sleepers": 5}
    found = {name: prepared(name, setting=["transport=ray"], **options) for name in BENCHMARKS}
    for comparison in found.values():
        assert not comparison.base or comparison.base in comparison.sides
        assert comparison.shown
        mine = [side for side in comparison.sides.values() if side.system is System.RAYTX]
        assert all("transport=ray" in side.settings for side in mine), (
            "--set reaches every deployment"
        )
    assert found["shards"].sides["2 shards"].settings == ["transport=ray", "shards=2"]
    assert found["latency"].sides["open loop, 500/s"].rate_per_s == 500


def test_slower_systems_get_fewer_orders_at_the_same_concurrency() -> None:
    sides = prepared("systems", concurrency=64, only=[System.PLAIN_RAY, System.FLOW]).sides
    slower = sides["plain-ray"]
    assert slower.orders == 3_000
    assert slower.warm_up == 300
    assert slower.concurrency == 64
    assert sides["raytx"].orders == sides["raytx-flow"].orders == 20_000


def test_systems_are_compared_with_the_form_that_the_readme_teaches() -> None:
    found = prepared("systems", only=[System.PLAIN_RAY, System.SERIALIZABLE_FLOW])
    assert found.base == "raytx-serializable-flow"
    assert found.sides[found.base].orders == found.sides["raytx"].orders


def test_raytx_is_not_listed_as_a_rival_system() -> None:
    with pytest.raises(DefiniteError, match="--only: raytx always runs as the baseline: omit it"):
        prepared("systems", only=[System.PLAIN_RAY, System.RAYTX])


def test_a_system_that_is_not_installed_is_named_and_left_out(monkeypatch) -> None:
    lines: list[str] = []
    monkeypatch.setattr(comparisons, "progress", lines.append)
    monkeypatch.setattr(comparisons.importlib.util, "find_spec", lambda _: None)
    assert list(prepared("systems").sides) == [System.RAYTX, *FLOWS, System.PLAIN_RAY]
    assert len(lines) == 4
    assert all("is left out: dbos is not installed: install" in line for line in lines)
    assert missing(System.RAYTX) == ""


def test_latency_measures_the_capacity_first_unless_a_rate_is_given(monkeypatch) -> None:
    ran: list[Plan] = []
    monkeypatch.setattr(comparisons, "execute", lambda plan: ran.append(plan) or measured(800))

    def rate(**options) -> float:
        return max(plan.rate_per_s for plan in prepared("latency", **options).sides.values())

    assert rate() == pytest.approx(400)
    assert len(ran) == 1
    assert rate(rate=70) == 70
    assert len(ran) == 1


def test_an_invalid_run_gives_no_capacity(monkeypatch) -> None:
    monkeypatch.setattr(comparisons, "execute", lambda _: measured(800, ok=False))
    with pytest.raises(FailedRunError, match="is not valid"):
        prepared("latency")


def test_an_unknown_benchmark_is_refused() -> None:
    result = CliRunner().invoke(cli, ["speed"], env={"COLUMNS": "200"})
    assert result.exit_code == 2
    assert "'speed' is not one of systems, floor" in result.stderr


def test_the_help_lists_every_benchmark() -> None:
    result = CliRunner().invoke(cli, ["--help"], env={"COLUMNS": "200"})
    assert result.exit_code == 0
    assert [name for name in BENCHMARKS if f"{name}:" not in result.output] == []


def test_a_comparison_divides_the_first_side_by_its_neighbour(capsys) -> None:
    # The sides run in the order new, old, old, new.
    run = iter([{"rate": rate} for rate in (6, 2, 1, 4)]).__next__
    compare({"new": run, "old": run}, 2)
    assert capsys.readouterr().out.endswith("1.50  new / old: 3.50 (3.00 to 4.00)\n")
