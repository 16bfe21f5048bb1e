"""What a transaction remembers when a step waits, a fault parks it, or its steps are replaced."""

from __future__ import annotations

import msgspec

from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.wire.records import Staged


class Replaced(msgspec.Struct, eq=False):
    """The replacements of a saga's steps; only the modules in `sagas` change them."""

    stages: list[Staged] = []
    # Whether a further stage is on its way to the log.
    awaits_stage: bool = False
    # The abandoned steps whose rollbacks the saga is waiting for, in the order of those rollbacks.
    delaying: list[str] = []
    # Whether the saga was parked instead of replacing its steps once more.
    has_reached_limit: bool = False


class Fault(msgspec.Struct, eq=False):
    """The retries of a transaction that the log records as parked by a fault."""

    # When to retry automatically, on the shard's clock.
    retry_ms: int = NEVER_MS
    retries: int = 0
    # The number of attempts that each failing step had made before the latest retry.
    attempts: dict[str, int] = {}
    # How many of the flow's stages an automatic retry must not replace.
    kept_stages: int = 0


class Wait(msgspec.Struct, eq=False):
    """The start (Unix ms) and reason of a step's wait, and whether the log has recorded it."""

    since_ms: int
    reason: str = ""
    recorded_reason: str = ""
    # None if the wait still has to be recorded.
    recorded_ms: int | None = None
    # Whether the latest `NotYet` came from a provider's circuit breaker, and not from the app.
    is_outage: bool = False
    # Whether the reason is a provider's rate limit.
    awaits_turn: bool = False

    def set_reason(self, reason: str, *, awaits_turn: bool = False) -> None:
        self.reason = reason
        self.awaits_turn = awaits_turn
