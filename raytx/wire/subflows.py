"""How the children of a `Subflow` step are named and labelled. Stored data relies on this."""

import re
from enum import StrEnum
from typing import Final

from raytx.wire.messages import NO_KEYS, ChildTerms, KeyCount, SubflowCall
from raytx.wire.records import Begun

# The name of a `Subflow` as a client of the shards begins with this text.
SUBFLOW_PREFIX: Final = "subflow-"
# The log gives each child this label, whose value is the parent's id. No app's label has a colon.
PARENT_LABEL: Final = "raytx:parent"
# These are labels and not fields, so they need no data format. Children that release 0.7.0 stored
# lack them, and run as submitted orders with their own deadlines.
RUNS_AS_LABEL = "raytx:runs_as"
KEYS_LABEL = "raytx:earlier_keys"
_CHILD_KEY: Final = re.compile(r"[0-9a-f]{32}-.+/(un)?do\.\d+")


class RunsAs(StrEnum):
    """The kind of order that a child is, because of its parent."""

    SUBMITTED = "submitted"
    WOKEN = "woken"
    # The parent's wait has run out after its first deadline, so its caller is probably gone.
    WOKEN_LATE = "woken by a timer"
    STARTED = "started"
    STARTED_AND_WOKEN = "started after a wait"


class ChildState(StrEnum):
    """Why a child has not ended. This is the code of its step's NOT_YET, and is never stored."""

    RUNNING = ""
    # A handler answers `NotYet`.
    POLLING = "polling"
    HELD = "held"
    # The child sleeps, or waits for a rate limit, a pause or its shard.
    DELAYED = "delayed"
    FAILING = "failing"
    # A provider's circuit breaker has turned the child away, and the child waits for the provider.
    TURNED_AWAY = "turned away"
    # The child is parked: after a restore, by an outage, or for any other reason.
    IN_DOUBT = "in doubt"
    IN_OUTAGE = "in outage"
    BROKEN = "broken"
    # The latest try has aborted, and another would exceed a limit on calls.
    OUT_OF_KEYS = "out of keys"


# In these states, a child parks its parent.
PARKED_STATES: Final = (ChildState.IN_OUTAGE, ChildState.BROKEN, ChildState.OUT_OF_KEYS)


def labels_of(terms: ChildTerms) -> dict[str, str]:
    keys = terms.earlier_keys
    counted = {KEYS_LABEL: f"{keys.answered}/{keys.total}"} if keys.total else {}
    return {RUNS_AS_LABEL: str(terms.runs_as), **counted}


def runs_as(begun: Begun) -> str:
    return dict(begun.labels).get(RUNS_AS_LABEL, "") if begun.called_by else ""


def earlier_keys(begun: Begun) -> KeyCount:
    text = dict(begun.labels).get(KEYS_LABEL) if begun.called_by else None
    if not text:
        return NO_KEYS
    answered, total = map(int, text.split("/"))
    return KeyCount(total, answered)


def child_key(call: SubflowCall) -> str:
    return f"{call.transaction}-{call.step}/{call.role}.{call.number}"


def check_free_key(key: str) -> str | None:
    """Refuse a caller's key that a parent could take for a try of its own."""
    if _CHILD_KEY.fullmatch(key):
        return "key: this form is reserved for the children of subflows"
    return None
