"""A shard's work grows at most linearly with the number of steps in a saga."""

from __future__ import annotations

import sys

import pytest

from raytx.definitions.definition import RollbackOrder, encode_plain
from raytx.wire.messages import Kind, Reply, Status
from unit.orchestrator.core.coordinator_bench import CoreBench, commands, saga, step


def chain(count, name="s", first=(), **more):
    return [step(f"{name}{n}", *([f"{name}{n - 1}"] if n else first), **more) for n in range(count)]


SHAPES = {
    "chain": lambda n: saga(*chain(n)),
    "parallel": lambda n: saga(*(step(f"s{i}") for i in range(n))),
    "performs": lambda n: saga(*chain(n // 2), *chain(n // 2, "p", ["s0"], after_commit=True)),
    "reversed": lambda n: saga(*chain(n), rollback_order=RollbackOrder.REVERSED),
}


def run(bench, refused):
    effects = bench.begun()
    while effects.commands or effects.records:
        replies = []
        for one in commands(effects):
            vote = Status.NO if one.step == refused else Status.YES
            status = vote if one.kind is Kind.PREPARE else Status.ACK
            replies.append(
                Reply(one.transaction, one.step, one.kind, attempt=1, status=status, result=RESULT)
            )
        stored = bench.stored(effects)
        effects = bench.core.receive(replies, bench.now_ms)
        effects.include(stored)


RESULT = encode_plain({"ok": True})


def lines_run(shape, count):
    bench = CoreBench(SHAPES[shape](count))
    lines = []

    def trace(frame, event, _):
        lines.append(event)
        return trace if "/core/" in frame.f_code.co_filename else None

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        run(bench, f"s{count - 1}" if shape == "reversed" else "")
    finally:
        sys.settrace(before)
    assert bench.core.open_count == 0
    return len(lines)


@pytest.mark.parametrize("shape", SHAPES)
def test_the_work_of_a_saga_grows_linearly_with_its_steps(shape):
    assert lines_run(shape, 100) < 12 * lines_run(shape, 10)


def test_a_builder_gets_the_results_in_the_same_order_in_every_process():
    # A prepare that is resent after a restart must have the same bytes, or it is refused.
    names = [f"s{n:02}" for n in range(12)]
    last = step("last", *names, request=lambda context: list(context.results))
    bench = CoreBench(saga(*map(step, reversed(names)), last))
    for prepare in commands(bench.begun()):
        effects = bench.reply(prepare, Status.YES, result=RESULT)
    assert [one.request for one in commands(effects)] == [encode_plain(names)]
