"""What the receivers of the core's effects rely on."""

from __future__ import annotations

import re

import msgspec

from raytx.orchestrator.core.effects import Effects
from raytx.telemetry.event_log import EVENTS
from raytx.wire.messages import OutcomeStatus
from raytx.wire.records import Decided, Parked

# The fields that an operator needs in order to act on each event.
EVENT_FIELDS = {
    "aborted": "transaction",
    "attempt_timeout": "transaction service step attempt",
    "breaker_closed": "service message",
    "breaker_opened": "service message",
    "builder_failed": "transaction service step code message",
    "flow_failed": "transaction code message",
    "parked": "transaction code rule",
    "ran_again": "transaction rule",
    "recovered": "message",
    "restarted": "transaction",
    "retry": "transaction service step attempt",
    "unknown_step": "transaction step",
    "unknown_to_log": "transaction message",
}
EXPLAINED = (OutcomeStatus.REJECTED, OutcomeStatus.RETRY, OutcomeStatus.ACTED)


def check_effects(effects: Effects) -> None:
    """Peers decode strictly, and people read the messages and the event log."""
    outcomes = [outcome for _, outcome in effects.outcomes]
    commands = [command for queue in effects.commands.values() for command in queue]
    for sent in (*effects.records, *commands, *outcomes, *filter(None, [effects.due])):
        msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=type(sent))
        assert not re.search(
            r"(?<!returned )(?<!from )None(?!Type)", getattr(sent, "message", "")
        ), sent
    for caller, outcome in effects.outcomes:
        assert outcome.number == caller.number
        assert outcome.message or outcome.status not in EXPLAINED, outcome
    for lookup in effects.lookups:
        assert (type(lookup.key), type(lookup.transaction)) == (str, str), lookup
    assert all(effects.urgent), effects.urgent
    _check_events(effects)


def _check_events(effects: Effects) -> None:
    for event in effects.log_events:
        msgspec.msgpack.decode(msgspec.msgpack.encode(event), type=type(event))
        assert event.event in EVENTS[event.level]
        assert all(getattr(event, name) for name in EVENT_FIELDS[event.event].split()), event
    parks = [one for one in effects.records if isinstance(one, Parked)]
    # A request is stored for the operator, but never written to a log line.
    public = [(one, one.message.partition(". The request is now ")[0]) for one in parks]
    recorded = [(one.transaction, one.service, one.code, message) for one, message in public]
    for event in (one for one in effects.log_events if one.event == "parked"):
        assert (event.transaction, event.service, event.code, event.message) in recorded
    for record in effects.records:
        assert not isinstance(record, Decided) or bool(record.code) is bool(record.decision)
