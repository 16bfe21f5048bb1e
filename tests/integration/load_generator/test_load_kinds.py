"""Load types other than a closed loop of shop orders, run as a user would."""

from __future__ import annotations

import pytest

from integration.load_command import raytx
from integration.shop import running
from raytx.errors import RaytxError
from raytx.loadgen.clients.history import read_history
from raytx.loadgen.load_plan import LoadPlan
from raytx.loadgen.place import driver_processes
from raytx.loadgen.results.schema import LoadResult, read_results


def loaded(*arguments):
    ended = raytx("load", *arguments, "--json")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return LoadResult.model_validate_json(ended.stdout)


def test_a_sweep_audits_a_run_for_each_combination(postgres_url, tmp_path):
    saved = tmp_path / "sweep.json"
    options = "--concurrency", "1,8", "--shards", "1,2", "--orders", 40, "--save", saved
    ended = raytx("load", "--data", postgres_url, "--in-process", *options)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    runs = read_results(saved)
    assert [(run.shards, run.settings["concurrency"]) for run in runs] == [
        (1, 1),
        (1, 8),
        (2, 1),
        (2, 8),
    ]
    assert [run.committed for run in runs if run.audit["ok"]] == [40] * 4
    assert ended.stdout.count("in flight") >= len(runs)
    assert "run 4 of 4" in ended.stderr


@pytest.mark.needs_ray
def test_two_driver_processes_produce_one_combined_result(head, tmp_path):
    saved = tmp_path / "result.json"
    page = tmp_path / "report.html"
    history = tmp_path / "history.jsonl"
    with running(tmp_path / "data", "raytx.actors.shop:app"):
        found = loaded(
            "--workload",
            "uniform",
            "--data",
            tmp_path / "data",
            "--processes",
            2,
            "--duration",
            2,
            "--warm-up",
            0.5,
            "--concurrency",
            8,
            "--save",
            saved,
            "--history",
            history,
            "--report",
            page,
        )
    assert found.model_extra == {}
    assert read_results(saved) == [found]
    assert page.read_text().count("<svg") >= 6
    assert found.workload == "uniform"
    assert found.window_s == 2.0
    assert found.unknown == 0
    assert found.rejected == 0
    told = read_history([history, *(tmp_path / f"history.jsonl.{index}" for index in range(2))])
    assert {operation.process for operation in told.operations} == {"load-0", "load-1"}
    assert (
        sum(operation.saga == "place_order" for operation in told.operations)
        == found.orders
        == found.committed
    )
    assert found.committed == found.audit["by_saga"]["place_order"]["committed"]
    assert found.audit["captured_minor"] == found.amount_minor
    assert sum(second.committed for second in found.seconds) == found.committed
    assert found.cpu_us_per_order["client"] > 0
    assert {"orchestrator", "log", "inventory", "total"} <= found.cpu_us_per_order.keys()


def test_a_custom_saga_follows_an_arrival_file_and_the_next_run_uses_new_samples(
    postgres_url, tmp_path
):
    arrivals = tmp_path / "arrivals.csv"
    arrivals.write_text("second,count\n0,40\n1,80\n")
    own = ("--workload", "raytx.actors.shop:place_order", "--data", postgres_url, "--in-process")
    first = loaded(*own, "--arrivals", arrivals, "--duration", 1)
    assert first.orders == 120
    assert first.audit["by_saga"]["open_books"]["committed"] == 1
    second = loaded(*own, "--orders", 64)
    assert second.orders == 64
    assert second.audit["by_saga"]["open_books"]["committed"] == 1
    for found in (first, second):
        # In both runs, orders abort only for ordinary business reasons.
        assert set(found.aborted_by_code) <= {"OUT_OF_STOCK", "INSUFFICIENT_FUNDS", "UNDELIVERABLE"}


def test_a_driver_process_that_fails_ends_the_run_with_its_error(tmp_path):
    plan = LoadPlan(data=tmp_path / "nobody", app="raytx.actors.shop:app", orders=4, processes=2)
    with (
        pytest.raises(RaytxError, match="driver-0"),
        driver_processes(plan, "run", [tmp_path / "a", tmp_path / "b"]),
    ):
        pytest.fail("nothing runs there")
