"""A flow's first stage shares a write with Begun, although its key may turn out to be a repeat."""

from __future__ import annotations

import pytest
from loguru import logger

from raytx import Refused
from raytx.app_code.time_limit import TookTooLongError
from raytx.wire.messages import Kind
from unit.orchestrator.core.flows.flow_bench import FlowBench, flow_of, stock, take


@pytest.fixture
def logged_ids():
    ids: list[str] = []
    sink = logger.add(lambda line: ids.append(line.record["extra"]["transaction"]))
    yield ids
    logger.remove(sink)


async def quiet(tx, order) -> None:
    await take(tx, order.n)


async def logs_first(tx, order) -> None:
    tx.log.info("taking")
    await take(tx, order.n)


async def logs_last(tx, order) -> None:
    await take(tx, order.n)
    tx.log.info("taken")


async def has_bug(tx, order) -> None:
    await take(tx, order.n // 0)


async def returns_refusal(tx, order):
    return Refused("NO")


def early_bench(function) -> FlowBench:
    bench = FlowBench(flow_of(function, services=[stock]))
    bench.core.early_from_ms = 0
    return bench


def first_append(bench: FlowBench) -> list[str]:
    bench.is_log_stopped = True
    bench.submit()
    return [type(record).__name__ for record in bench._queue]


@pytest.mark.parametrize("function", [quiet, logs_last])
def test_the_first_stage_is_stored_with_begun_and_sent_only_afterwards(function) -> None:
    bench = early_bench(function)
    assert first_append(bench) == ["Begun", "Staged"]
    assert bench.sent == []
    bench.start_log()
    assert bench.said(1) == ("COMMITTED", "")


@pytest.mark.parametrize("function", [logs_first, has_bug])
def test_a_function_that_would_write_a_line_waits_for_its_key(function, logged_ids) -> None:
    assert first_append(early_bench(function)) == ["Begun"]
    assert logged_ids == []


@pytest.mark.parametrize("function", [logs_first, logs_last])
def test_a_repeated_key_writes_no_second_line_and_sends_nothing(function, logged_ids) -> None:
    bench = early_bench(function)
    numbers = [bench.submit(), bench.submit()]
    assert {bench.answers[number].transaction for number in numbers} == {bench.id()}
    assert logged_ids == [bench.id()]
    assert bench.steps(Kind.PREPARE) == ["take"]


def test_a_flow_that_was_interrupted_no_longer_runs_for_a_repeated_key() -> None:
    runs = []

    async def hangs(tx, order) -> None:
        runs.append(tx.transaction)
        raise TookTooLongError

    bench = early_bench(hangs)
    bench.submit()
    assert bench.said(bench.submit()) == ("ABORTED", "E_FLOW_FAILED")
    assert set(runs) == {bench.id()}


@pytest.mark.parametrize("function", [has_bug, returns_refusal])
def test_a_repeated_key_reports_no_second_fault(function) -> None:
    bench = early_bench(function)
    numbers = [bench.submit(), bench.submit()]
    assert [bench.said(number) for number in numbers] == [("ABORTED", "E_FLOW_FAILED")] * 2
    faults = [event.transaction for event in bench.events if event.event == "flow_failed"]
    assert faults == [bench.id()]


@pytest.mark.parametrize("function", [quiet, logs_first])
def test_a_cancel_before_the_key_is_bound_prepares_nothing(function, logged_ids) -> None:
    bench = early_bench(function)
    first_append(bench)
    bench.cancel()
    bench.start_log()
    assert bench.said(1) == ("ABORTED", "E_CANCELLED")
    assert bench.steps(Kind.PREPARE) == []
    assert logged_ids == []


@pytest.mark.parametrize("function", [quiet, logs_first])
def test_a_deadline_that_passes_before_the_key_is_bound_prepares_nothing(function) -> None:
    bench = early_bench(function)
    first_append(bench)
    bench.tick(3_600_000)
    bench.start_log()
    assert bench.said(1)[0] == "ABORTED"
    assert bench.steps(Kind.PREPARE) == []
