"""A shard's spans: one per transaction, one per step and one per attempt.

The spans are derived from the core's inputs and outputs. The process that ends a transaction writes
the spans of the transaction and its steps, under ids derived from the transaction id. A shard crash
therefore leaves no span without its parent. If the shard crashes after writing the spans but before
`Ended` is durable, its successor writes the spans again under the same ids. A sleeping flow is
dropped from memory, and its spans are rebuilt from its records when the flow wakes.

A started transaction has its own trace, which links to the parent's step, because a series would
otherwise form one endless trace.

A transaction's span records the events `decided`, `recovered`, `restarted`, `slept` and `woken`. A
step's span records `retry`, `waiting`, `wait over`, `parked`, `unparked` and `resolved`, and has
`raytx.built_in` if raytx has added the step. `raytx.events_not_kept` counts the events beyond the
limit. An attempt's `raytx.status` is the name of the reply's `Status`, or `UNANSWERED`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from pathlib import Path
from typing import Concatenate

import msgspec
from opentelemetry.trace import Span, SpanKind, StatusCode

from raytx.orchestrator.core.effects import Effects, LogEvent
from raytx.telemetry.tracer import SpanEvent, Tracer, WholeSpan, failed, open_tracer
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Command, Kind, Parent, Reply, Status, SubmitRequest, Tick
from raytx.wire.records import (
    Begun,
    Decided,
    Decision,
    Ended,
    FlowRecords,
    Parked,
    ParkedKind,
    Record,
    Resolved,
    Staged,
    StoredTransaction,
    TransactionState,
    Woken,
)
from raytx.wire.step_names import BUILT_IN, OWN_SERVICE
from raytx.wire.trace_context import TraceParent, parse, span_id_of

# The maximum number of events in one open span. A limit is needed because a parked step is retried
# forever.
EVENTS_MAX = 64
UNANSWERED = "UNANSWERED"
_FAILED = frozenset({Status.ERROR.name, Status.VIOLATION.name, Status.FENCED.name, UNANSWERED})
_RETRIES = frozenset({"retry", "attempt_timeout", "restarted"})


class _Open:
    """A span that is written when its transaction ends."""

    __slots__ = ("attributes", "began_ns", "dropped_events", "ended_ns", "error", "events")

    def __init__(self, began_ns: int, attributes: dict[str, str | int | bool]) -> None:
        self.began_ns = self.ended_ns = began_ns
        self.attributes = attributes
        self.events: list[SpanEvent] = []
        self.dropped_events = 0
        self.error = ""

    def happened(self, name: str, at_ns: int, **attributes: str | int) -> None:
        if len(self.events) >= EVENTS_MAX:
            self.dropped_events += 1
            return
        labelled = {f"raytx.{key}": value for key, value in attributes.items() if value != ""}
        self.events.append(SpanEvent(name, at_ns, labelled))

    def whole(self, name: str, under: TraceParent, span_id: str) -> WholeSpan:
        dropped_events = (
            {"raytx.events_not_kept": self.dropped_events} if self.dropped_events else {}
        )
        return WholeSpan(
            name=name,
            under=under,
            span_id=span_id,
            began_ns=self.began_ns,
            ended_ns=max(self.began_ns, self.ended_ns),
            attributes={**self.attributes, **dropped_events},
            events=self.events,
            error=self.error,
        )


class _Traced:
    """An open transaction that is traced."""

    __slots__ = ("attempts", "begun", "recovered", "root", "steps", "under")

    def __init__(self, begun: Begun, under: TraceParent, *, recovered: bool) -> None:
        self.begun = begun
        self.under = under
        self.recovered = recovered
        self.root = _Open(
            begun.began_ms * 1_000_000,
            {
                "raytx.transaction": begun.transaction,
                "raytx.saga": begun.flow,
                "raytx.saga_version": begun.version,
            },
        )
        if isinstance(begun.origin, Parent):
            self.root.attributes["raytx.parent"] = begun.origin.transaction
        elif begun.called_by is not None:
            self.root.attributes["raytx.parent"] = begun.called_by.transaction
        elif isinstance(begun.origin, Tick):
            self.root.attributes["raytx.schedule"] = begun.origin.schedule
        self.steps: dict[str, _Open] = {}
        # The attempt under way, by step.
        self.attempts: dict[str, tuple[Kind, int, Span]] = {}

    def step(self, name: str, service: str, now_ns: int) -> _Open:
        found = self.steps.get(name)
        if found is None:
            # An earlier incarnation may have sent the step at an unknown time, so use the
            # transaction's start.
            began_ns = self.root.began_ns if self.recovered else now_ns
            found = self.steps[name] = _Open(
                began_ns,
                {
                    "raytx.transaction": self.begun.transaction,
                    "raytx.saga": self.begun.flow,
                    "raytx.service": service,
                    "raytx.step": name,
                },
            )
        return found

    def add_stages(self, records: FlowRecords) -> None:
        """Add the steps and waits that a flow has logged."""
        wakes = {woken.stage: woken for woken in records.wakes}
        for stage in records.stages:
            for step in stage.steps:
                self.step(step.name, step.service, stage.at_ms * 1_000_000)
            answered_steps = stage.part.steps if stage.part else ()
            for answered in answered_steps:
                span = self.step(answered.step.name, answered.step.service, stage.at_ms * 1_000_000)
                if answered.answer.code:
                    span.attributes["raytx.code"] = answered.answer.code
            if stage.wait is not None:
                self.root.happened("slept", stage.at_ms * 1_000_000, event=stage.wait.event)
            if (woken := wakes.get(stage.number)) is not None:
                by = "event" if woken.by_event else "timeout"
                self.root.happened("woken", woken.at_ms * 1_000_000, by=by)


def _stops_tracing_on_error[**P](
    method: Callable[Concatenate[ShardSpans, P], None],
) -> Callable[Concatenate[ShardSpans, P], None]:
    """Stop tracing after any error of a span processor, so that no transaction is harmed."""

    @wraps(method)
    def guarded(self: ShardSpans, /, *args: P.args, **named: P.kwargs) -> None:
        if self.broken:
            return
        try:
            method(self, *args, **named)
        except Exception as error:  # noqa: BLE001 - user code: processors, exporters
            self.broken = True
            self.open.clear()
            failed(error)

    return guarded


class ShardSpans:
    """Traces the sampled transactions of a shard.

    Args:
        tracer: writes the spans.
        clock_ns: Unix time, ns.
    """

    def __init__(self, tracer: Tracer, clock_ns: Callable[[], int] = time.time_ns) -> None:
        self._tracer = tracer
        self._clock_ns = clock_ns
        self.open: dict[str, _Traced] = {}
        self.broken = False

    def rooted(self, submits: Sequence[SubmitRequest]) -> Sequence[SubmitRequest]:
        """Start a new trace for each request that does not already belong to a trace.

        The sampling decision is thus stored durably with the transaction.
        """
        if self.broken or all(request.traceparent for request in submits):
            return submits
        try:
            return [
                request if request.traceparent else self._rooted(request) for request in submits
            ]
        except Exception as error:  # noqa: BLE001 - the user's sampler
            self.broken = True
            failed(error)
            return submits

    @_stops_tracing_on_error
    def adopted(self, transactions: Iterable[StoredTransaction]) -> None:
        """Continue the spans of transactions left open by an earlier incarnation of the shard."""
        now_ns = self._clock_ns()
        for stored in transactions:
            if (traced := self._continue(stored)) is not None:
                traced.root.attributes["raytx.recoveries"] = stored.recoveries
                traced.root.happened("recovered", now_ns, recoveries=stored.recoveries)
                self._decided_before(traced, stored)

    @_stops_tracing_on_error
    def applied(self, effects: Effects) -> None:
        """Trace the core's effects, and attach the trace context to the outgoing commands."""
        now_ns = self._clock_ns()
        for record in effects.records:
            if isinstance(record, Begun):
                self._follow(record, recovered=False)
        if not self.open:
            return
        for notice in effects.log_events:
            self._notice(notice, now_ns)
        for service, commands in effects.commands.items():
            for index, command in enumerate(commands):
                traced = self.open.get(command.transaction)
                if traced is not None:
                    commands[index] = self._sent(traced, service, command, now_ns)
        for record in effects.records:
            self._recorded(record, now_ns)

    @_stops_tracing_on_error
    def received(self, replies: Iterable[Reply]) -> None:
        """Trace a service's replies before the core handles them."""
        if not self.open:
            return
        for reply in replies:
            traced = self.open.get(reply.transaction)
            if traced is not None:
                self._answered(traced, reply)

    @_stops_tracing_on_error
    def appended(self, results: Iterable[tuple[Record, AppendResult]]) -> None:
        """Trace the log's replies before the core handles them."""
        for record, result in results:
            traced = self.open.get(record.transaction)
            if traced is None:
                has_woken = isinstance(record, Woken) and result.status is AppendStatus.STORED
                stored = result.stored if has_woken else None
                if stored is not None and (traced := self._continue(stored)) is not None:
                    self._decided_before(traced, stored)
                continue
            if result.status is AppendStatus.FENCED or (
                isinstance(record, Begun)
                and (result.status is not AppendStatus.STORED or record.start_ms)
            ):
                del self.open[record.transaction]
            elif result.status is AppendStatus.STORED and _leaves_memory(record):
                for step in list(traced.attempts):
                    self._attempt_ended(traced, step, UNANSWERED, code="")
                del self.open[record.transaction]
            elif isinstance(record, Decided) and result.decided is not None:
                self._decided(traced, result.decided, self._clock_ns())
            elif (
                isinstance(record, Resolved)
                and result.status is AppendStatus.STORED
                and record.step in traced.steps
            ):
                traced.steps[record.step].happened("resolved", self._clock_ns(), step=record.step)

    @_stops_tracing_on_error
    def dropped(self, partition: int) -> None:
        """Forget the transactions of a partition that another shard owns now."""
        for transaction in [t for t in self.open if partition_of(t) == partition]:
            del self.open[transaction]

    def _rooted(self, request: SubmitRequest) -> SubmitRequest:
        new = self._tracer.new_trace(request.flow, {"raytx.saga": request.flow})
        return msgspec.structs.replace(request, traceparent=str(new))

    def _follow(self, begun: Begun, *, recovered: bool) -> _Traced | None:
        under = parse(begun.traceparent) if begun.traceparent else None
        if under is None or not under.sampled:
            return None
        traced = self.open[begun.transaction] = _Traced(begun, under, recovered=recovered)
        return traced

    def _continue(self, stored: StoredTransaction) -> _Traced | None:
        # An ended transaction is kept only until its ledgers agree, and its spans are already
        # written.
        if stored.state in (TransactionState.COMMITTED, TransactionState.ABORTED):
            return None
        traced = self._follow(stored.begun, recovered=stored.flow is None)
        if traced is not None and stored.flow is not None:
            traced.add_stages(stored.flow)
        return traced

    def _decided_before(self, traced: _Traced, stored: StoredTransaction) -> None:
        if stored.decided is not None:
            self._decided(traced, stored.decided, stored.decided.at_ms * 1_000_000)

    def _sent(self, traced: _Traced, service: str, command: Command, now_ns: int) -> Command:
        step = traced.step(command.step, service, now_ns)
        step.attributes["raytx.attempt"] = command.attempt
        if command.step_kind in BUILT_IN:
            step.attributes["raytx.built_in"] = True
        self._attempt_ended(traced, command.step, UNANSWERED, code="")
        place = traced.under.under(span_id_of(command.transaction, command.step))
        span = self._tracer.start(
            f"{command.kind.name.lower()} {command.step}",
            place,
            {**_of_command(command), "raytx.saga": traced.begun.flow, "raytx.service": service},
            kind=SpanKind.CLIENT,
        )
        traced.attempts[command.step] = (command.kind, command.attempt, span)
        return msgspec.structs.replace(command, traceparent=str(place))

    def _answered(self, traced: _Traced, reply: Reply) -> None:
        step = traced.steps.get(reply.step)
        under_way = traced.attempts.get(reply.step)
        if step is None:
            return
        step.ended_ns = self._clock_ns()
        step.attributes["raytx.status"] = f"{reply.kind.name} {reply.status.name}"
        if reply.result and step.attributes["raytx.service"] == OWN_SERVICE:
            step.attributes["raytx.target"] = reply.result.decode()
        if reply.code:
            step.attributes["raytx.code"] = reply.code
        if under_way is not None and under_way[:2] == (reply.kind, reply.attempt):
            self._attempt_ended(traced, reply.step, reply.status.name, reply.code)

    def _attempt_ended(self, traced: _Traced, step: str, status: str, code: str) -> None:
        under_way = traced.attempts.pop(step, None)
        if under_way is None:
            return
        _, _, span = under_way
        span.set_attribute("raytx.status", status)
        if code:
            span.set_attribute("raytx.code", code)
        if status in _FAILED:
            span.set_status(StatusCode.ERROR, code or status)
        span.end()

    def _decided(self, traced: _Traced, decided: Decided, at_ns: int) -> None:
        root = traced.root
        if "raytx.decision" in root.attributes:
            return
        root.attributes["raytx.decision"] = decided.decision.name
        if decided.decision is Decision.ABORT:
            root.attributes["raytx.code"] = root.error = decided.code
        root.happened(
            "decided",
            at_ns,
            decision=decided.decision.name,
            code=decided.code,
            service=decided.service,
            step=decided.step,
        )

    def _notice(self, notice: LogEvent, now_ns: int) -> None:
        traced = self.open.get(notice.transaction) if notice.event in _RETRIES else None
        if traced is None:
            return
        if notice.event == "restarted":
            traced.root.happened("restarted", now_ns, step=notice.step)
            return
        silent = notice.event == "attempt_timeout"
        if silent and notice.step not in traced.attempts:
            # The attempt was answered, so this timeout only ends the delay before the next attempt.
            return
        traced.step(notice.step, notice.service, now_ns).happened(
            "retry", now_ns, attempt=notice.attempt, code=UNANSWERED if silent else notice.code
        )

    def _recorded(self, record: Record, now_ns: int) -> None:
        traced = self.open.get(record.transaction)
        if traced is None:
            return
        if isinstance(record, Parked):
            where = traced.steps.get(record.step, traced.root)
            where.happened(record.event, now_ns, code=record.code, step=record.step)
        elif isinstance(record, Ended):
            del self.open[record.transaction]
            self._write(traced, now_ns)

    def _write(self, traced: _Traced, now_ns: int) -> None:
        root = traced.root
        transaction = traced.begun.transaction
        root.ended_ns = now_ns
        below = traced.under.under(span_id_of(transaction))
        for name, step in traced.steps.items():
            self._attempt_ended(traced, name, UNANSWERED, code="")
            self._tracer.write(step.whole(name, below, span_id_of(transaction, name)))
        whole = root.whole(traced.begun.flow, traced.under, span_id_of(transaction))
        origin = traced.begun.origin
        cause = parse(origin.traceparent) if isinstance(origin, Parent) else None
        self._tracer.write(whole._replace(cause=cause))


def _leaves_memory(record: Record) -> bool:
    if isinstance(record, Staged):
        return record.wait is not None
    return isinstance(record, Parked) and record.kind is ParkedKind.DEFERRED


def open_shard_spans(path: str, actor: str, data_dir: Path) -> ShardSpans | None:
    """Open a shard's tracer; return None if the function named by the `tracing` setting fails."""
    tracer = open_tracer(path, actor, data_dir)
    return ShardSpans(tracer) if tracer else None


def _of_command(command: Command) -> dict[str, str | int | bool]:
    return {
        "raytx.transaction": command.transaction,
        "raytx.step": command.step,
        "raytx.kind": command.kind.name,
        "raytx.attempt": command.attempt,
    }
