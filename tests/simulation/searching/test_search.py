"""Aimed faults, variations, and the search that chooses them."""

import json
import os
import shlex
import signal
import sys
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from multiprocessing import parent_process
from pathlib import Path
from unittest.mock import patch

import pytest
from typer.testing import CliRunner

from raytx import DefiniteError
from raytx.cli.main import cli
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.rpc import bundling
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation import schedule, search
from raytx.testing.simulation.clusters.app_errors import Breach
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.schedule import Run
from raytx.testing.simulation.search import Case, Search, by_count, run_cases, run_searches
from simulation.trips import app


@pytest.fixture
def trips() -> Simulator:
    return Simulator(Workload(app, "book_trip"))


def made_up(seed: int, variation: str, violation: tuple[str, str] | None = None) -> Run:
    """Return a run without simulating it. Only seed 3 has a rare event."""
    moments = {"common": [10]} | ({"rare": [700]} if (seed, variation) == (3, "") else {})
    trace = [(seed, variation, "")]
    options = Options(variation=variation)
    return Run(
        seed,
        options,
        fired=[],
        committed=0,
        aborted=0,
        worked=True,
        trace=trace,
        violation=violation and Breach(*violation),
        moments=moments,
    )


def searched(run_one, schedules: int, workers: int = 1) -> Search:
    found = Search(partial(run_cases, run_one), Case(0), ["left", "right"])
    list(run_searches(by_count([found], schedules), workers))
    return found


def test_faults_strike_at_messages_records_and_syncs(trips) -> None:
    options = Options(strikes=0.3, delays=0.5, late_ms=400)
    struck = {kind for seed in range(12) for kind, _ in trips.run(seed, options).fired}
    for part in ("sending PREPARE", "receiving ", "Begun", "write and sync", "late "):
        assert any(part in kind for kind in struck), part


def test_faults_last_until_the_work_has_ended(trips) -> None:
    runs = (trips.run(0, Options(phase_ms=1, overtime_ms=ms)) for ms in (0, 60_000))
    assert [run.reached.shares() for run in runs] == [{"commits": 0}, {"commits": 1}]


def test_random_limits_are_listed_as_faults_and_restored(trips) -> None:
    usual = bundling.BUNDLE_MAX
    assert ("small batching.BATCH_MAX", 1) in trips.run(0, Options(random_limits=1.0)).fired
    assert usual == bundling.BUNDLE_MAX


def test_a_variation_departs_from_its_schedule_only_at_its_fork(trips) -> None:
    options = Options(transactions=2, delay_ms=30)
    plain, varied = (trips.run(1, replace(options, variation=one)) for one in ("", "90:5"))
    fork = varied.trace.index((90, "variation", "5"))
    assert varied.trace[:fork] == plain.trace[:fork]
    assert varied.trace[fork + 1 :] != plain.trace[fork:]
    assert varied.fired == [("variation", 1)]
    assert trips.run(1, varied.options).digest == varied.digest


def test_the_schedule_with_a_rare_event_is_varied_most() -> None:
    cases = []
    searched(lambda *case: cases.append(case) or made_up(*case), 100)
    varied = [seed for seed, variation in cases if variation]
    assert len(set(cases)) == 100
    assert varied.count(3) > 3 * max(varied.count(seed) for seed in {*varied} - {3})


def test_the_search_goes_on_and_keeps_one_run_of_each_violation() -> None:
    texts = {1: "left lost key 'a' of 01f", 2: "right lost key 'b' of 02e", 15: "left hangs"}

    def run_one(seed: int, variation: str) -> Run:
        return made_up(seed, variation, ("K", texts[seed]) if seed in texts else None)

    found = searched(run_one, 30)
    assert [run.seed for run in found.findings.values()] == [1, 15]
    assert found.failures == 3


def test_the_number_of_workers_does_not_change_the_schedules() -> None:
    one, two = (searched(made_up, 2 * search.IN_PROCESS, workers) for workers in (1, 2))
    assert one.explored.traces == two.explored.traces


def dies_in_a_worker(seed: int, variation: str) -> Run:
    return os._exit(1) if parent_process() else made_up(seed, variation)


def test_a_worker_that_dies_ends_the_search_with_advice() -> None:
    with pytest.raises(DefiniteError, match="--workers 1"):
        searched(dies_in_a_worker, 2 * search.IN_PROCESS, workers=2)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_inside_a_flow_stops_the_test_without_a_finding(number) -> None:
    call = FlowRun._call
    pending = [number]

    async def interrupted(run):
        if pending:
            signal.raise_signal(pending.pop())
        return await call(run)

    command = "test simulation.generated:flow --only simulator --seeds 1"
    with patch.object(FlowRun, "_call", interrupted):
        result = CliRunner().invoke(cli, command.split())
    assert result.exit_code == 130
    assert result.stdout.endswith("interrupted: these are the results so far\n")


def swallows_a_signal(seed: int, variation: str) -> Run:
    with suppress(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)
    return made_up(seed, variation, ("K", "the flow raised KeyboardInterrupt"))


def test_a_signal_inside_a_worker_is_no_finding() -> None:
    with patch.object(search, "IN_PROCESS", 0), pytest.raises(KeyboardInterrupt):
        searched(swallows_a_signal, 1, workers=2)


def blocks(pipe: Path, _cases: list[Case]) -> None:
    try:
        pipe.write_text("started")
        for _ in range(1_000):
            time.sleep(0.01)
    except KeyboardInterrupt:
        pipe.with_name("unwound").touch()
        raise


def test_an_interrupted_search_unwinds_a_blocked_worker(tmp_path) -> None:
    def chunks():
        yield Search(partial(blocks, pipe), Case(0)), 1
        pipe.read_text()
        raise KeyboardInterrupt

    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with patch.object(search, "IN_PROCESS", 0), pytest.raises(KeyboardInterrupt):
        list(run_searches(chunks(), workers=2))
    assert (tmp_path / "unwound").exists()


def test_every_search_gets_a_chunk_however_short_the_time() -> None:
    searches = [Search(partial(run_cases, made_up), Case(0)) for _ in range(3)]
    assert list(run_searches(search.by_time(searches, minutes=0))) == searches


@pytest.mark.parametrize(
    ("example", "message"),
    [(None, "no flow with an example"), (lambda _: sys.exit(0), "SystemExit: 0")],
)
def test_an_app_that_was_not_tested_does_not_pass(example, message) -> None:
    untested = replace(app, flows=[replace(one, example=example) for one in app.flows])
    with patch("simulation.trips.untested", untested, create=True):
        result = CliRunner().invoke(cli, ["test", "simulation.trips:untested", "--only=simulator"])
    assert result.exit_code == 2
    assert message in result.stderr


def test_a_violation_that_does_not_repeat_is_marked_and_not_shrunk() -> None:
    command = "test simulation.trips:book_trip --only simulator --seeds 1 --json"
    runs = [made_up(0, "", (Guarantee.KEPT, "only once")), made_up(0, "")]
    with (
        patch.object(Simulator, "vary", side_effect=runs),
        patch.object(Simulator, "shrink") as shrink,
    ):
        result = CliRunner().invoke(cli, command.split())
    shrink.assert_not_called()
    assert result.exit_code == 1
    assert "did not recur" in json.loads(result.stdout)["violations"][0]


def test_a_short_search_starts_no_processes() -> None:
    with patch.object(search, "ProcessPoolExecutor") as pool:
        searched(made_up, search.IN_PROCESS, workers=8)
    pool.assert_not_called()


def test_the_printed_command_repeats_a_violation_of_a_varied_schedule() -> None:
    def findings(cluster):
        return [(Guarantee.KEPT, "it was varied")] if cluster.options.variation else []

    def violation(command: str) -> str:
        result = CliRunner().invoke(cli, [*shlex.split(command), "--json"])
        (text,) = json.loads(result.stdout)["violations"]
        return text

    with patch.object(schedule, "findings", findings), patch("raytx.testing.run_all.CHUNK", 1):
        text = violation("test simulation.trips:book_trip --only simulator --seeds 6")
        assert violation(text.partition("replay: raytx ")[2]) == text


def test_a_malformed_variation_is_refused() -> None:
    result = CliRunner().invoke(cli, ["test", "simulation.trips:app", "--variation", "7"])
    assert result.exit_code == 2
    assert "variation: '7' is not of the form" in result.stderr


def test_shrinking_does_not_turn_a_violation_into_another_of_the_same_guarantee(trips) -> None:
    def findings(cluster):
        return [(Guarantee.KEPT, "a rare bug" if len(cluster.submits) > 1 else "a common bug")]

    with patch.object(schedule, "findings", findings):
        small = trips.shrink(trips.run(0, Options(transactions=3)))
    assert small.violation.text == "a rare bug"
    assert len(small.submits) == 2
