"""Checks the key, flow, deadline and input of a new transaction, and applies pauses."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from pydantic import BaseModel

from raytx.definitions.definition import DEADLINE_MS_MAX, Definition, newest
from raytx.errors import DefiniteError, ErrorCode, invalid_input
from raytx.limits import ECHO_CHARS_MAX, clipped
from raytx.values.labels import Labels
from raytx.values.plain import decode_plain
from raytx.wire import trace_context
from raytx.wire.log_messages import Pause, Pauses, Pin
from raytx.wire.messages import SubmitRequest

# This retry delay is only a guess, because an operator may end a pause at any time.
PAUSED_RETRY_MS = 5_000
# After an overload, a caller waits for 1 ms per this many open transactions. That is the time that
# a slow shard (500 transactions/s) needs to finish a tenth of them.
OPEN_PER_RETRY_MS = 5
# An earlier retry would find the shard just as full.
OVERLOAD_RETRY_MS_MIN = 10


class Needs(NamedTuple):
    """The services that must be available to admit a flow, in the order of its steps."""

    # The flow is refused if any of these services is paused.
    services: tuple[str, ...] = ()
    # The flow is refused if the bulkhead of any of these (service, operation) pairs is full.
    operations: tuple[tuple[str, str], ...] = ()
    # The flow is refused if the circuit breaker of any of these services is open. This field is
    # empty for a flow, because a flow may have a fallback for an unavailable service.
    required: tuple[str, ...] = ()


NO_NEEDS = Needs()


def needs_of(flow: Definition) -> Needs:
    operations = flow.operations()
    return Needs(
        tuple(dict.fromkeys(service for service, _ in operations)),
        tuple(operations),
        tuple(dict.fromkeys(step.service for step in flow.prepares)),
    )


def chosen(
    flows: Mapping[tuple[str, int], Definition], pins: Iterable[Pin]
) -> dict[str, Definition]:
    """Like `newest`, but return the pinned version of each pinned flow."""
    versions = ((pin.flow, pin.version) for pin in pins)
    return newest(flows.values()) | {key[0]: flows[key] for key in versions if key in flows}


def check(
    flows: Mapping[str, Definition], request: SubmitRequest
) -> tuple[Definition, BaseModel, str, Labels]:
    """Validate a submit, and return its flow, decoded input, business key and labels.

    Raises:
        DefiniteError: E_UNKNOWN_SAGA, E_INVALID_INPUT, E_TOO_LARGE.
    """
    flow = flow_named(flows, request.flow)
    check_deadline(request.duration_ms)
    if request.traceparent and trace_context.parse(request.traceparent) is None:
        raise invalid_input("traceparent: must be a valid W3C Trace Context header", "traceparent")
    try:
        data = flow.decode_input(request.input)
    except DefiniteError:
        raise
    except Exception as error:  # noqa: BLE001 - a user's validator may raise anything
        raise invalid_input(f"{flow.name}: validation raised {type(error).__name__}") from None
    return flow, data, flow.business_key_of(data), flow.labels_of(data) if flow.labels else ()


def flow_named(flows: Mapping[str, Definition], name: str) -> Definition:
    """Return a deployed flow, or raise E_UNKNOWN_SAGA."""
    flow = flows.get(name)
    if flow is None:
        raise DefiniteError(
            ErrorCode.UNKNOWN_SAGA,
            f"flow: the deployed app has no flow named {clipped(name, ECHO_CHARS_MAX)!r}",
        )
    return flow


def accepts(flow: Definition, plain: bytes) -> bool:
    """Whether a client with the deployed code could submit this plain data, given as msgpack."""
    try:
        flow.decode_input(flow.encode_input(decode_plain(plain)))
    except BaseException:  # noqa: BLE001 - no exception of a validator may end the shard
        return False
    return True


def check_deadline(duration_ms: object) -> None:
    """Refuse a deadline that is out of range; 0 means the flow's own deadline.

    Raises:
        DefiniteError: E_INVALID_INPUT.
    """
    if type(duration_ms) is not int or not 0 <= duration_ms <= DEADLINE_MS_MAX:
        raise invalid_input(
            f"deadline_ms: must be a whole number from 1 to {DEADLINE_MS_MAX}, got {duration_ms!r}",
            "deadline_ms",
        )


def retry_after_ms(open_count: int) -> int:
    """Return how many ms a caller should wait before retrying after an overload."""
    return max(OVERLOAD_RETRY_MS_MIN, open_count // OPEN_PER_RETRY_MS)


class Paused:
    """The flows and services that operators have paused; falsy if there are none."""

    def __init__(self, pauses: Pauses) -> None:
        self.pauses = pauses
        self.services = frozenset(pause.service for pause in pauses.paused if pause.service)

    def __bool__(self) -> bool:
        return bool(self.pauses.paused)

    def refusal_of(self, flow: str, services: Iterable[str]) -> str:
        """Return a refusal message if this flow or one of its services is paused, else ""."""
        needed = set(services)
        for pause in self.pauses.paused:
            if pause.flow == flow or pause.service in needed:
                return _describe(pause)
        return ""


def _describe(pause: Pause) -> str:
    what = f"flow {pause.flow!r}" if pause.flow else f"service {pause.service!r}"
    return f"{what} is paused by {pause.who}{f': {pause.reason}' if pause.reason else ''}"
