"""A shard's metrics, over the real core: every event is counted once."""

from __future__ import annotations

from typing import Any, NamedTuple

from raytx.histogram import Histogram
from raytx.orchestrator.core.counters import OTHER
from raytx.orchestrator.core.effects import Effects, LogEvent
from raytx.orchestrator.shard.metrics import SERIES_MAX, ShardMeter
from raytx.retry import RetryPolicy
from raytx.telemetry.metrics import series, total
from raytx.wire.messages import Status
from raytx.wire.records import Decision
from unit.orchestrator.core.coordinator_bench import (
    CoreBench,
    commands,
    saga,
    step,
    stored_transaction,
)


class NoAppender(NamedTuple):
    """An appender that has sent nothing."""

    waiting: int = 3
    appended: Histogram = Histogram()
    took_ms: Histogram = Histogram()


class Service(NamedTuple):
    """The connection to a service."""

    outstanding: int


def figures(bench: CoreBench, meter: ShardMeter | None = None) -> dict[str, Any]:
    return (meter or ShardMeter({})).snapshot(
        bench.core, NoAppender(), {"A": Service(7)}, restarts=2
    )


def noticed(meter: ShardMeter, effects: Effects) -> None:
    for notice in effects.log_events:
        meter.notice(notice)


def test_a_commit_and_an_abort_are_counted_by_outcome_and_code() -> None:
    bench = CoreBench()
    (commit,) = commands(bench.committed())
    bench.now_ms += 40
    bench.stored(bench.reply(commit, Status.ACK))
    (prepare,) = commands(bench.begun(number=2, key="other"))
    bench.now_ms += 5
    (rollback,) = commands(bench.stored(bench.reply(prepare, Status.NO, "NO_STOCK")))
    bench.reply(rollback, Status.ACK)
    reported = figures(bench)
    assert series(reported, "transactions") == [
        {"saga": "sample", "outcome": "committed", "code": "", "value": 1},
        {"saga": "sample", "outcome": "aborted", "code": "NO_STOCK", "value": 1},
    ]
    (ended,) = series(reported, "end_ms", outcome="committed")
    assert ended["count"] == 1
    assert ended["sum"] == 40
    (decided,) = series(reported, "decide_ms", outcome="aborted")
    assert decided["count"] == 1
    assert decided["sum"] == 5
    steps = {
        (one["service"], one["step"], one["phase"]): one["count"]
        for one in series(reported, "step_ms")
    }
    assert steps == {("A", "a", "prepare"): 2, ("A", "a", "finish"): 2}
    assert total(reported, "open") == 0


def test_decisions_of_an_earlier_incarnation_are_not_counted_again() -> None:
    bench = CoreBench(
        adopted=[
            stored_transaction(1, Decision.COMMIT),
            stored_transaction(2, Decision.ABORT, ended=False),
        ]
    )
    for command in commands(bench.adopted):
        bench.reply(command, Status.ACK)
    reported = figures(bench)
    assert total(reported, "transactions") == 0
    assert total(reported, "end_ms") == 2


def test_retries_timeouts_and_parkings_are_counted_by_service() -> None:
    policy = RetryPolicy(attempt_timeout_ms=100)
    bench = CoreBench(saga(step("a", finish_retry=policy)))
    meter = ShardMeter({})
    effects = bench.begun()
    (prepare,) = commands(effects)
    noticed(meter, bench.reply(prepare, Status.ERROR, "E_BUSY"))
    (again,) = commands(bench.tick(5_000))
    late = bench.tick(5_000)
    noticed(meter, late)
    (third,) = commands(late)
    assert again.attempt < third.attempt
    (commit,) = commands(bench.stored(bench.reply(third, Status.YES)))
    noticed(meter, bench.reply(commit, Status.VIOLATION, "E_VIOLATION"))
    reported = figures(bench, meter)
    assert series(reported, "retries") == [{"service": "A", "code": "E_BUSY", "value": 1}]
    assert series(reported, "timeouts") == [{"service": "A", "value": 1}]
    assert series(reported, "parkings") == [{"service": "A", "code": "E_VIOLATION", "value": 1}]


def test_events_outside_the_core_are_counted_too() -> None:
    meter = ShardMeter({})
    meter.lost("A")
    meter.lost("A")
    meter.rejected("E_OVERLOADED", "too many")
    meter.fenced += 1
    reported = figures(CoreBench(), meter)
    assert total(reported, "service_lost", service="A") == 2
    assert total(reported, "rejected", code="E_OVERLOADED") == 1
    assert total(reported, "fenced") == 1
    assert total(reported, "restarts") == 2
    assert total(reported, "append_queue") == 3
    assert total(reported, "outstanding", service="A") == 7
    assert total(reported, "epoch") == 1
    assert total(reported, "partitions") == 256


def test_connections_that_were_refused_are_counted_by_reason() -> None:
    refused = {"unauthenticated": 3}
    meter = ShardMeter(refused)
    refused["malformed"] = 1
    assert series(figures(CoreBench(), meter), "connections_refused") == [
        {"reason": "unauthenticated", "value": 3},
        {"reason": "malformed", "value": 1},
    ]


def test_too_many_distinct_codes_are_counted_together() -> None:
    meter = ShardMeter({})
    for number in range(SERIES_MAX + 10):
        meter.notice(LogEvent("retry", "DEBUG", "", service="A", code=f"BUSY_{number}"))
    meter.notice(LogEvent("aborted", "INFO", "", service="A", code="NO_STOCK"))
    reported = figures(CoreBench(), meter)
    assert len(series(reported, "retries")) == SERIES_MAX + 1
    assert total(reported, "retries", code=OTHER) == 10


def test_a_recovering_shard_reports_only_its_state() -> None:
    reported = ShardMeter({}).snapshot(None, None, {}, 1)
    assert total(reported, "serving") == 0
    assert total(reported, "restarts") == 1
    assert set(reported["metrics"]) == {"serving", "restarts"}
