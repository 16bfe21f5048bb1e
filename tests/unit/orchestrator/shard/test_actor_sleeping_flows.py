"""The shard's handling of sleeping flows: their spans, and the replies to clients."""

from __future__ import annotations

from datetime import timedelta

import msgspec
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raytx.orchestrator.shard.actor import Shard
from raytx.orchestrator.shard.tracing import ShardSpans
from raytx.orchestrator.shard.waiting_submits import WaitingSubmits
from raytx.rpc.bundling import BundlingServer
from raytx.telemetry.tracer import Tracer
from raytx.wire.messages import ClientBundle, OutcomeBundle
from raytx.wire.records import encode
from unit.orchestrator.core.flows.flow_bench import FlowBench, approval, take


async def reviewed(tx, _) -> None:
    await take(tx, name="hold")
    await tx.wait(approval, timeout=timedelta(days=3))
    await take(tx, name="ship")


def test_a_sleeper_keeps_no_span_in_memory_but_still_has_a_complete_trace() -> None:
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    bench = FlowBench(reviewed)
    bench.spans = ShardSpans(Tracer(provider))
    bench.submit()
    assert bench.spans.open == {}
    bench.signal()

    spans = {span.name: span for span in exporter.get_finished_spans()}
    names = {span.context.span_id: name for name, span in spans.items()}
    assert {name: span.parent and names[span.parent.span_id] for name, span in spans.items()} == {
        "order": None,
        **dict.fromkeys(("hold", "ship"), "order"),
        **{f"{kind} {step}": step for kind in ("prepare", "commit") for step in ("hold", "ship")},
    }
    assert [event.name for event in spans["order"].events] == ["slept", "woken", "decided"]
    assert (bench.spans.open, bench.spans.broken) == ({}, False)


@pytest.mark.parametrize(("knows_waiting", "status"), [(True, "WAITING"), (False, "RETRY")])
async def test_waiting_replies_are_sent_only_to_clients_that_support_them(
    knows_waiting: bool, status: str
) -> None:
    bench = FlowBench(reviewed)
    shard = Shard.__new__(Shard)
    shard._state = "serving"
    shard._core = bench.core
    shard._clients = BundlingServer()
    shard._submits = WaitingSubmits(
        lambda bundle: shard._clients.put(bundle.client, [bench.answers[bench.submit()]])
    )
    answer = await shard.exchange(encode(ClientBundle(1, "c", [], knows_waiting=knows_waiting)))
    (outcome,) = msgspec.msgpack.decode(answer, type=OutcomeBundle).outcomes
    assert outcome.number == 1
    assert outcome.status.name == status
