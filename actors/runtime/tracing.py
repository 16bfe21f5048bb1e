"""A service's tracing spans. Each lasts from a message's arrival until its effect is durable.

If a step waits for a lock, the attribute `raytx.lock.holder` names the transaction that has it.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from opentelemetry import trace
from opentelemetry.trace import Span, SpanKind, StatusCode
from pydantic import BaseModel

from raytx.actors.runtime.handler_state.state import State
from raytx.actors.runtime.handlers.operation import Operation
from raytx.actors.runtime.steps.work import Handled
from raytx.telemetry.tracer import Tracer, failed, open_tracer, remote_span
from raytx.wire.messages import Command, Kind, Status
from raytx.wire.trace_context import parse

_FAILED = frozenset({Status.ERROR, Status.VIOLATION, Status.FENCED})
MessageKey = tuple[str, str, Kind, int]


class ServiceSpans:
    """Makes the spans of one service; used from its event loop."""

    def __init__(self, tracer: Tracer, service: str) -> None:
        self._tracer = tracer
        self._service = service
        self._open: dict[MessageKey, Span] = {}
        self.broken = False

    def arrived(self, commands: Iterable[Command]) -> None:
        """Start spans for newly arrived messages. A retry joins the original message's span."""
        if self.broken:
            return
        try:
            for command in commands:
                if command.traceparent and _key(command) not in self._open:
                    self._start(command)
        except Exception as error:  # noqa: BLE001 - user code: samplers, processors
            self._fail(error)

    def delivered(self, outcomes: Iterable[Handled]) -> None:
        """End the spans of messages that have a reply."""
        if not self._open:
            return
        try:
            for outcome in outcomes:
                work = outcome.work
                reply = outcome.reply
                span = self._open.pop(_key(work.command), None) if reply is not None else None
                if span is None or reply is None:
                    continue
                if reply.lock is not None:
                    span.set_attribute("raytx.lock.holder", reply.lock.holder)
                span.set_attribute("raytx.status", reply.status.name)
                if reply.code:
                    span.set_attribute("raytx.code", reply.code)
                if reply.status in _FAILED:
                    span.set_status(StatusCode.ERROR, reply.code or reply.status.name)
                span.end()
        except Exception as error:  # noqa: BLE001 - user code: processors, exporters
            self._fail(error)

    def span_of(self, command: Command) -> Span:
        """Return the span of a message being handled, or a no-op span if it is not traced."""
        return self._open.get(_key(command), trace.INVALID_SPAN)

    def within(self, operations: Mapping[str, Operation]) -> dict[str, Operation]:
        """Wrap operations so that handlers run within the span of their message."""
        return _within(operations, self.span_of)

    def _start(self, command: Command) -> None:
        under = parse(command.traceparent)
        if under is None or not under.sampled:
            return
        self._open[_key(command)] = self._tracer.start(
            f"{self._service} {command.kind.name.lower()}",
            under,
            {
                "raytx.transaction": command.transaction,
                "raytx.service": self._service,
                "raytx.step": command.step,
                "raytx.kind": command.kind.name,
                "raytx.attempt": command.attempt,
            },
            kind=SpanKind.SERVER,
        )

    def _fail(self, error: Exception) -> None:
        self.broken = True
        self._open.clear()
        failed(error)


@dataclass(frozen=True, slots=True, kw_only=True)
class _TracedOperation(Operation):
    inner: Operation
    span_of: Callable[[Command], Span]

    @property
    def asks(self) -> bool:
        return self.inner.asks

    async def call_external(
        self, command: Command, request: BaseModel, result: BaseModel | None = None
    ) -> Any:
        with _current(self.span_of(command)):
            return await self.inner.call_external(command, request, result)

    def start(self, command: Command, state: State, request: BaseModel, answer: Any) -> Any:
        with _current(self.span_of(command)):
            return self.inner.start(command, state, request, answer)

    def finish(self, command: Command, state: State, request: BaseModel, result: BaseModel) -> None:
        with _current(self.span_of(command)):
            self.inner.finish(command, state, request, result)


def open_service_spans(path: str, service: str, data_dir: Path) -> ServiceSpans | None:
    """Create a service's spans, or return None if the `tracing` setting's function fails."""
    tracer = open_tracer(path, f"service-{service}", data_dir)
    return ServiceSpans(tracer, service) if tracer else None


def within_steps(
    operations: Mapping[str, Operation], path: str, actor: str, data_dir: Path
) -> Mapping[str, Operation]:
    """Set up tracing in a worker, whose handlers run within the shard's spans of their steps."""

    def span_of(command: Command) -> Span:
        under = parse(command.traceparent)
        return remote_span(under) if under else trace.INVALID_SPAN

    return _within(operations, span_of) if open_tracer(path, actor, data_dir) else operations


def _within(
    operations: Mapping[str, Operation], span_of: Callable[[Command], Span]
) -> dict[str, Operation]:
    return {
        name: _TracedOperation(**inner.parts(), inner=inner, span_of=span_of)
        for name, inner in operations.items()
    }


def _current(span: Span) -> Any:
    """Make a span current. Exception texts are not recorded, as they may contain secrets."""
    return trace.use_span(span, record_exception=False, set_status_on_exception=False)


def _key(command: Command) -> MessageKey:
    return command.transaction, command.step, command.kind, command.attempt
