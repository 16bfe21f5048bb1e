"""Writes OpenTelemetry spans, using the provider that the `tracing` setting creates.

Spans end on the actor's own thread, so a `SimpleSpanProcessor` blocks the actor while it exports.
Use a `BatchSpanProcessor` in production.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import (
    Link,
    NonRecordingSpan,
    Span,
    SpanContext,
    SpanKind,
    StatusCode,
    TraceFlags,
)

from raytx.app_code.import_path import import_error_message
from raytx.errors import ErrorCode, config_error
from raytx.telemetry.event_log import log_event
from raytx.version import VERSION
from raytx.wire.trace_context import TraceParent

ZERO_ID = "0" * 16
_SAMPLED = 1
Attributes = Mapping[str, str | int | bool]


class SpanEvent(NamedTuple):
    name: str
    at_ns: int
    attributes: Attributes


class WholeSpan(NamedTuple):
    """A finished span; times are Unix ns, and `error` is a code if the span failed."""

    name: str
    under: TraceParent
    span_id: str
    began_ns: int
    ended_ns: int
    attributes: Attributes
    events: Sequence[SpanEvent] = ()
    error: str = ""
    # The span in another trace that caused this one.
    cause: TraceParent | None = None


def open_tracer(path: str, actor: str, data_dir: Path) -> Tracer | None:
    """Create an actor's tracer. If the user's function fails, log the error and return None.

    The function at `path` receives the actor's name and the data directory. The function either
    returns a tracer provider, or installs a global provider and returns None.
    """
    try:
        provider = load(path)(actor, data_dir)
        return Tracer(trace.get_tracer_provider() if provider is None else provider)
    except Exception as error:  # noqa: BLE001 - user code
        failed(error)
        return None


def check_tracing(path: str | None) -> None:
    """Raise E_CONFIG if the `tracing` setting cannot be loaded."""
    if path is not None:
        load(path)


def load(path: str) -> Callable[[str, Path], Any]:
    module, _, attribute = path.partition(":")
    try:
        found = getattr(importlib.import_module(module), attribute)
    except (ImportError, AttributeError, ValueError, TypeError) as error:
        raise config_error(
            f"tracing: {import_error_message(path, error, 'module:callable')}"
        ) from None
    if not callable(found):
        raise config_error(f"tracing: {path!r} is a {type(found).__name__}, not a function")
    return found  # type: ignore[no-any-return]


def failed(error: Exception) -> None:
    log_event(
        "tracing_failed",
        level="ERROR",
        code=ErrorCode.CONFIG,
        message=f"{type(error).__name__}: {error}; this process writes no more spans",
    )


def current_traceparent() -> str:
    """Return the `traceparent` of OpenTelemetry's current span, or ""."""
    context = trace.get_current_span().get_span_context()
    if not context.is_valid:
        return ""
    return str(
        TraceParent(
            f"{context.trace_id:032x}", f"{context.span_id:016x}", int(context.trace_flags) & 3
        )
    )


class Tracer:
    """Starts and writes spans, from one thread. Needs an SDK provider to choose span ids."""

    def __init__(self, provider: Any) -> None:
        self._tracer: Any = provider.get_tracer("raytx", VERSION)
        if not (hasattr(self._tracer, "id_generator") and hasattr(self._tracer, "sampler")):
            raise config_error(
                f"tracing: a {type(provider).__name__} is not a TracerProvider from the "
                "OpenTelemetry SDK"
            )
        # Import this here, because the SDK is known to be installed only after the check above.
        from opentelemetry.sdk.trace.sampling import ALWAYS_ON  # noqa: PLC0415

        self._sampler = self._tracer.sampler
        self._ids = self._tracer.id_generator = _ChosenIds(self._tracer.id_generator)
        self._tracer.sampler = _DecidedRoots(self._sampler, ALWAYS_ON)

    def new_trace(self, name: str, attributes: Attributes) -> TraceParent:
        """Start a trace for an untraced transaction; the provider decides whether to sample it."""
        trace_id = self._ids.generate_trace_id()
        result = self._sampler.should_sample(
            None, trace_id, name, SpanKind.INTERNAL, dict(attributes), ()
        )
        return TraceParent(
            f"{trace_id:032x}", ZERO_ID, _SAMPLED if result.decision.is_sampled() else 0
        )

    def start(
        self,
        name: str,
        under: TraceParent,
        attributes: Attributes,
        *,
        kind: SpanKind = SpanKind.INTERNAL,
    ) -> Span:
        span: Span = self._tracer.start_span(
            name, context=_context(under), kind=kind, attributes=dict(attributes)
        )
        return span

    def write(self, whole: WholeSpan) -> None:
        self._ids.trace_id = int(whole.under.trace_id, 16)
        self._ids.span_id = int(whole.span_id, 16)
        try:
            span: Span = self._tracer.start_span(
                whole.name,
                context=_context(whole.under),
                attributes=dict(whole.attributes),
                links=[Link(_span_context(whole.cause))] if whole.cause else None,
                start_time=whole.began_ns,
            )
        finally:
            self._ids.trace_id = 0
            self._ids.span_id = 0
        for event in whole.events:
            span.add_event(event.name, dict(event.attributes), timestamp=event.at_ns)
        if whole.error:
            span.set_status(StatusCode.ERROR, whole.error)
        span.end(end_time=whole.ended_ns)


class _ChosenIds:
    """An id generator that returns a chosen id once, and otherwise uses the default generator."""

    def __init__(self, own: Any) -> None:
        self._own = own
        self.trace_id = 0
        self.span_id = 0

    def generate_trace_id(self) -> int:
        chosen = self.trace_id
        self.trace_id = 0
        return chosen or int(self._own.generate_trace_id())

    def generate_span_id(self) -> int:
        chosen = self.span_id
        self.span_id = 0
        return chosen or int(self._own.generate_span_id())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own, name)


class _DecidedRoots:
    """Samples every root span, because its sampling decision was made earlier and stored."""

    def __init__(self, own: Any, always: Any) -> None:
        self._own = own
        self._always = always

    def should_sample(self, parent_context: Context | None, *args: Any, **named: Any) -> Any:
        is_root = not trace.get_current_span(parent_context).get_span_context().is_valid
        return (self._always if is_root else self._own).should_sample(
            parent_context, *args, **named
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own, name)


def remote_span(under: TraceParent) -> Span:
    """Stand in for a span that another process writes."""
    return NonRecordingSpan(_span_context(under))


def _context(under: TraceParent) -> Context:
    """Return a context with only the parent span, since the process's current span is unrelated."""
    if under.is_root:
        return Context()
    return trace.set_span_in_context(remote_span(under), Context())


def _span_context(under: TraceParent) -> SpanContext:
    return SpanContext(
        int(under.trace_id, 16),
        int(under.parent_id, 16),
        is_remote=True,
        trace_flags=TraceFlags(under.flags),
    )
