"""The check of `Tx.now` accepts the history of a real flow, and finds each way of breaking it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raytx import App
from raytx.testing.simulation.observers.flow_times import FlowTimes
from raytx.wire.messages import Kind, Reply, Status
from raytx.wire.records import Decided, Record, Staged
from unit.orchestrator.core.flows.flow_bench import FlowBench, ship, take

BEGAN_MS = 1_700_000_000_000


async def two_calls(tx, _) -> None:
    await take(tx)
    await ship(tx)


def mistakes(*, seen: tuple[int, ...], logged_ms: int = 300, set_back_ms: int = 0) -> list[str]:
    """Judge a flow whose first step is answered after 300 ms, and whose second one at once.

    Args:
        seen: its `tx.now` for both stages and for the commit, counted from its begin.
        logged_ms: the time that the log has for both answers, counted likewise.
        set_back_ms: how far the clock goes back after the first vote.
    """
    bench = FlowBench(two_calls)
    bench.silent.add("take")
    bench.submit()
    bench.tick(300)
    bench.reply(bench.sent[0], Status.YES, result=bench.sent[0].request)
    records = [answered_at(record, BEGAN_MS + logged_ms) for record in bench.records]
    times = FlowTimes()
    times.note_reply(Reply(bench.id(), "take", Kind.PREPARE, 1, Status.YES), bench.now_ms)
    points = [record for record in records if isinstance(record, Staged | Decided)]
    for point, age_ms in zip(points, seen, strict=True):
        run = SimpleNamespace(_asked=SimpleNamespace(now_ms=BEGAN_MS + age_ms))
        txn = SimpleNamespace(flow=SimpleNamespace(run=run))
        times.note_proposals([point], {bench.id(): txn}, bench.now_ms - set_back_ms)
    return list(times.mistakes(App(flows=[bench.flow]), records))


def answered_at(record: Record, at_ms: int) -> Record:
    if isinstance(record, Decided):
        return replace(record, flow=answered_at(record.flow, at_ms))
    if not hasattr(record, "answers"):
        return record
    return replace(record, answers=[replace(answer, at_ms=at_ms) for answer in record.answers])


def test_a_true_history_has_no_mistake() -> None:
    assert mistakes(seen=(0, 300, 300)) == []


@pytest.mark.parametrize(
    ("seen", "point"), [((0, 301, 300), "stage 1"), ((0, 300, 301), "its commit")]
)
def test_a_time_that_a_replay_does_not_repeat_is_found(seen, point) -> None:
    (mistake,) = mistakes(seen=seen)
    assert mistake.endswith(f"for {point}, but a replay has {BEGAN_MS + 300} ms")


def test_a_time_before_an_answer_is_found_unless_the_clock_was_set_back() -> None:
    early = {"seen": (0, 100, 100), "logged_ms": 100}
    assert f"not answered before {BEGAN_MS + 300} ms" in mistakes(**early)[0]
    assert mistakes(**early, set_back_ms=200) == []


def test_a_time_that_runs_backwards_is_found(monkeypatch) -> None:
    def set_time(asked, at_ms: int) -> None:
        asked.now_ms = at_ms

    monkeypatch.setattr("raytx.definitions.asked.Asked.advance_to", set_time)
    (mistake,) = mistakes(seen=(0, -100, -100), logged_ms=-100, set_back_ms=400)
    assert mistake.endswith(f"for stage 1, after it had been at {BEGAN_MS} ms")
