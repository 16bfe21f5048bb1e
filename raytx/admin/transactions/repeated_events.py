"""Recognizes a repeated event, which a flow accepts in the same way as the first one."""

from raytx.telemetry.event_log import iso
from raytx.values.redaction import redact
from raytx.wire.records import Signalled, StoredTransaction


def earlier_event(stored: StoredTransaction, event: str, item: str) -> Signalled | None:
    """Return the event that another with this name and item would repeat."""
    events = stored.flow.events if stored.flow else ()
    return next((one for one in events if (one.event, one.item) == (event, item)), None)


def describe_repeat(first: Signalled) -> str:
    sender = f" from {redact(first.sender)}" if first.sender else ""
    return (
        f"is a repeat: the flow has had it{sender} since {iso(first.at_ms)}, and does not get it "
        "a second time"
    )
