"""A service's spans: one for each message, current while its handler runs."""

from __future__ import annotations

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic import BaseModel

from raytx import FaultSettings
from raytx.actors.runtime.handlers.binding import bind_operations
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.actors.runtime.tracing import ServiceSpans, open_service_spans
from raytx.actors.runtime.under_test.fault_injection import FaultyService
from raytx.actors.shop import app
from raytx.errors import DefiniteError
from raytx.telemetry.tracer import Tracer, check_tracing, current_traceparent
from raytx.wire.messages import Command, Kind, Reply, Status
from raytx.wire.trace_context import span_id_of

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
PLACE = f"00-{TRACE}-{span_id_of('t', 's')}-01"


class Hold(BaseModel):
    amount: int = 1


class Purse:
    def __init__(self) -> None:
        self.seen: list[int] = []

    def _see(self) -> None:
        self.seen.append(trace.get_current_span().get_span_context().span_id)

    async def ask_hold(self, request: Hold) -> int:
        self._see()
        return request.amount

    def prepare_hold(self, state, request: Hold, answer: int) -> Hold:
        self._see()
        if request.amount == 13:
            raise RuntimeError("tok_secret")
        return Hold(amount=answer)

    def commit_hold(self, state, request: Hold, result: Hold) -> None:
        self._see()

    def rollback_hold(self, state, request: Hold, result: Hold) -> None:
        self._see()


@pytest.fixture
def exporter() -> InMemorySpanExporter:
    return InMemorySpanExporter()


@pytest.fixture
def spans(exporter: InMemorySpanExporter) -> ServiceSpans:
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return ServiceSpans(Tracer(provider), "purse")


def command(kind: Kind = Kind.PREPARE, attempt: int = 1, place: str = PLACE) -> Command:
    return Command(
        "t", "s", kind, attempt, epoch=1, operation="hold", request=b"", traceparent=place
    )


def outcome(of: Command, status: Status, code: str = "") -> Handled:
    return Handled(
        Work(of, "shard"), Reply(of.transaction, of.step, of.kind, of.attempt, status, code)
    )


def only(exporter: InMemorySpanExporter) -> ReadableSpan:
    (span,) = exporter.get_finished_spans()
    return span


async def test_handlers_run_within_the_span_of_their_message(spans, exporter) -> None:
    purse = Purse()
    operation = spans.within(bind_operations(purse))["hold"]
    prepare = command()
    commit = command(Kind.COMMIT)
    spans.arrived([prepare, commit])
    answer = await operation.call_external(prepare, Hold())
    assert operation.start(prepare, {}, Hold(), answer) == Hold(amount=1)
    operation.finish(commit, {}, Hold(), Hold())
    spans.delivered([outcome(prepare, Status.YES), outcome(commit, Status.ACK)])
    first, second = exporter.get_finished_spans()
    assert purse.seen == [first.context.span_id, first.context.span_id, second.context.span_id]
    assert first.name == "purse prepare"
    assert first.kind == trace.SpanKind.SERVER
    assert f"{first.parent.span_id:016x}" == span_id_of("t", "s")
    assert dict(first.attributes) == {
        "raytx.transaction": "t",
        "raytx.service": "purse",
        "raytx.step": "s",
        "raytx.kind": "PREPARE",
        "raytx.attempt": 1,
        "raytx.status": "YES",
    }


def test_an_exceptions_text_stays_out_of_the_trace(spans, exporter) -> None:
    operation = spans.within(bind_operations(Purse()))["hold"]
    spans.arrived([command()])
    with pytest.raises(RuntimeError):
        operation.start(command(), {}, Hold(amount=13), 13)
    spans.delivered([outcome(command(), Status.ERROR, "E_SERVICE_ERROR")])
    span = only(exporter)
    assert "tok_secret" not in span.to_json()
    assert span.status.status_code == trace.StatusCode.ERROR
    assert span.status.description == "E_SERVICE_ERROR"


def test_an_untraced_message_makes_no_span_and_hides_the_current_span(spans, exporter) -> None:
    purse = Purse()
    operation = spans.within(bind_operations(purse))["hold"]
    untraced = [
        command(place=""),
        command(attempt=2, place=PLACE[:-1] + "0"),
        command(attempt=3, place="nonsense"),
    ]
    spans.arrived(untraced)
    for one in untraced:
        operation.start(one, {}, Hold(), 1)
    spans.delivered([outcome(one, Status.YES) for one in untraced])
    assert purse.seen == [0, 0, 0]
    assert exporter.get_finished_spans() == ()


def test_a_retry_shares_the_open_span_of_a_waiting_message(spans, exporter) -> None:
    spans.arrived([command()])
    spans.delivered([Handled(Work(command(), "shard"), None)])
    spans.arrived([command()])
    assert exporter.get_finished_spans() == ()
    spans.delivered([outcome(command(), Status.NO, "POOR"), outcome(command(), Status.NO, "POOR")])
    assert only(exporter).attributes["raytx.code"] == "POOR"
    assert only(exporter).status.status_code is trace.StatusCode.UNSET


class Raising(SpanProcessor):
    """Must be the only processor, because newer SDKs swallow errors if there are several."""

    def on_end(self, span) -> None:
        raise RuntimeError("no room")


def test_a_span_processor_that_raises_stops_only_the_tracing(exporter) -> None:
    provider = TracerProvider(shutdown_on_exit=False, active_span_processor=Raising())
    spans = ServiceSpans(Tracer(provider), "purse")
    spans.arrived([command()])
    spans.delivered([outcome(command(), Status.YES)])
    assert spans.broken
    spans.arrived([command(attempt=2)])
    assert not spans.span_of(command(attempt=2)).get_span_context().is_valid


ASKED: list[str] = []


def broken_provider(actor, data_dir):
    ASKED.append(actor)
    raise OSError(f"{actor}: no collector")


def test_a_failing_setup_function_leaves_the_actor_untraced(tmp_path) -> None:
    assert open_service_spans(f"{__name__}:broken_provider", "purse", tmp_path) is None
    assert ASKED == ["service-purse"]


@pytest.mark.parametrize("path", ["nowhere:provider", "json:nothing", "json:__name__", "json", ""])
def test_a_setting_that_names_no_function_is_refused(path: str) -> None:
    with pytest.raises(DefiniteError, match="tracing"):
        check_tracing(path)


def test_a_good_setting_is_not_refused() -> None:
    check_tracing("json:loads")
    check_tracing(None)


def test_the_current_span_is_the_parent_of_a_submit() -> None:
    assert current_traceparent() == ""
    context = trace.SpanContext(
        int(TRACE, 16), 0xF067AA0BA902B7, is_remote=False, trace_flags=trace.TraceFlags(1)
    )
    with trace.use_span(trace.NonRecordingSpan(context)):
        assert current_traceparent() == f"00-{TRACE}-00f067aa0ba902b7-01"


def test_simulated_latency_works_with_tracing(spans):
    slow = FaultyService(app.by_service["inventory"].bound, FaultSettings(latency_ms=5), 1).bound
    assert all(operation.asks for operation in spans.within(slow).values())
