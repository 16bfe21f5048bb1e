"""The spans of a service actor with the setting `tracing`."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raytx.wire.messages import Kind, Status
from raytx.wire.trace_context import span_id_of
from unit.actors.runtime.actor_rig import message, purse, rig_of, txn

# Re-export the fixture.
__all__ = ["rig_of"]

PLACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-{}-01"
exporter = InMemorySpanExporter()
asked: list[tuple[str, Path]] = []


def provider(actor: str, data_dir: Path) -> TracerProvider:
    asked.append((actor, data_dir))
    made = TracerProvider(shutdown_on_exit=False)
    made.add_span_processor(SimpleSpanProcessor(exporter))
    return made


def failing(actor: str, data_dir: Path) -> TracerProvider:
    raise OSError(f"{actor}: no collector for {data_dir}")


def traced(kind: Kind = Kind.PREPARE, **more):
    return msgspec.structs.replace(
        message(kind, **more), traceparent=PLACE.format(span_id_of(txn(1), "pay"))
    )


@pytest.fixture(autouse=True)
def nothing_written() -> None:
    exporter.clear()
    asked.clear()


async def test_every_message_has_its_span(rig_of, tmp_path) -> None:
    rig = rig_of(tracing=f"{__name__}:provider")
    assert (await rig.one(traced())).status is Status.YES
    assert (await rig.one(traced(Kind.COMMIT))).status is Status.ACK
    # This message belongs to an untraced transaction.
    assert (await rig.one(message(Kind.PREPARE, 2))).status is Status.YES
    assert asked == [("service-purse", tmp_path)]
    assert [
        (span.name, span.attributes["raytx.status"]) for span in exporter.get_finished_spans()
    ] == [("purse prepare", "YES"), ("purse commit", "ACK")]


async def test_handlers_with_external_calls_work_with_tracing(rig_of) -> None:
    rig = rig_of(tracing=f"{__name__}:provider")
    purse.gate.set()
    assert (await rig.one(traced(operation="lend"))).code == "LATER"
    assert (await rig.one(traced(Kind.ROLLBACK))).status is Status.ACK


async def test_a_failed_external_call_ends_the_span_of_its_message(rig_of) -> None:
    rig = rig_of(tracing=f"{__name__}:provider")
    purse.gate.set()
    reply = await rig.one(traced(operation="slow", amount=13))
    assert reply.status is Status.ERROR
    (span,) = exporter.get_finished_spans()
    assert span.attributes["raytx.status"] == "ERROR"
    assert span.attributes["raytx.code"] == reply.code


async def test_a_failing_tracer_provider_does_not_stop_the_service(rig_of) -> None:
    rig = rig_of(tracing=f"{__name__}:failing")
    assert (await rig.one(traced())).status is Status.YES
    assert exporter.get_finished_spans() == ()
