"""What has parked, paused or rerun a transaction, and what operators have done about it.

An order that meets no trouble changes nothing here.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.policy.verdicts import ParkOrder
from raytx.wire.messages import Kind
from raytx.wire.reasons import KEY_WAITS
from raytx.wire.records import Parked, StoredTransaction
from raytx.wire.replacements import plain_name


class Fault(msgspec.Struct, eq=False):
    """The retries of a transaction that the log records as parked by a fault."""

    # When to retry automatically, on the shard's clock.
    retry_ms: int = NEVER_MS
    retries: int = 0
    # The number of attempts that each failing step had made before the latest retry.
    attempts: dict[str, int] = {}
    # How many of the flow's stages an automatic retry must not replace.
    kept_stages: int = 0
    # The plain name of the step that has caused the latest parking, unless that was an outage.
    broken_step: str = ""
    # The service whose outage has caused the latest parking, or "".
    awaited: str = ""


class Trouble(msgspec.Struct, eq=False):
    # Set from a fault that parks the transaction until its decision or next sleep.
    fault: Fault | None = None
    # For operators: the rule that last paused or parked it, and those that have made it run again.
    stopped_by: str = ""
    rerun_by: tuple[str, ...] = ()
    # The code and message of its latest parking, and the step that has caused it.
    parked_by: tuple[str, str] = ("", "")
    blamed_step: str = ""
    # Why a database last made the flow run again.
    rerun_cause: str = ""
    # The service whose serialization failure has followed a call that is not replaced yet, or "".
    stale_at: str = ""
    # See `Command.retried_ms`.
    retried_ms: int = 0
    # Each step's `Command.looked_up_ms`.
    looked_up_ms: dict[str, int] | None = None
    # For each step, until when its unanswered prepare may take effect, on the shard's clock.
    call_ends_ms: dict[str, int] | None = None
    # The latest parking for a forgotten key, which is recorded once its call has ended.
    forgotten: ParkOrder | None = None
    # For each step that an operator resolved, whether the service's ledger still disagrees. This is
    # used when the transaction has no steps because the flow is not deployed.
    resolved_steps: dict[str, bool] = {}
    # The replies after which a transaction with many steps might have been deferred.
    replies: int = 0
    # For each step whose rollback waits for another one or for an operator, the log's record.
    rollback_waits: dict[str, Parked] | None = None
    # From when the end of an outage may bring its retries forward; 0 if it has met no outage.
    early_from_ms: int = 0
    # By step, the latest attempt that an outage has made fail.
    outage_attempts: dict[str, tuple[Kind, int]] | None = None

    def count_reply(self) -> int:
        self.replies += 1
        return self.replies

    def note_fault(self, broken_step: str = "") -> None:
        self.fault = self.fault or Fault()
        self.fault.broken_step = plain_name(broken_step)

    def clear_fault(self) -> None:
        self.fault = None

    def note_outage(self, step: str, kind: Kind, attempt: int) -> None:
        if self.outage_attempts is None:
            self.outage_attempts = {}
        self.outage_attempts[step] = kind, attempt

    def has_met_outage(self, step: str, kind: Kind, attempt: int) -> bool:
        return (self.outage_attempts or {}).get(step) == (kind, attempt)

    def forbid_early_retry(self, until_ms: int) -> None:
        self.early_from_ms = max(self.early_from_ms, until_ms, 1)

    def note_stop(self, rule: str) -> None:
        self.stopped_by = rule

    def note_parking(self, code: str, message: str, step: str) -> None:
        self.parked_by = code, message
        self.blamed_step = step

    def note_rerun_rule(self, rule: str) -> bool:
        """Return whether this is the first rerun that the rule has caused."""
        if rule in self.rerun_by:
            return False
        self.rerun_by += (rule,)
        return True

    def note_rerun(self, cause: str) -> None:
        self.rerun_cause = cause

    def note_stale(self, service: str) -> None:
        self.stale_at = service

    def note_operator_retry(self, wall_ms: int) -> None:
        self.retried_ms = wall_ms

    def note_lookup(self, wall_ms: int, steps: Iterable[str]) -> None:
        """An operator has stated that the providers have no record of these steps' calls."""
        self.looked_up_ms = (self.looked_up_ms or {}) | dict.fromkeys(steps, wall_ms)

    def forget_lookup(self, step: str) -> None:
        """The step needs a new statement, so the former one must not allow a later call."""
        (self.looked_up_ms or {}).pop(step, None)

    def note_call_end(self, step: str, at_ms: int) -> None:
        self.call_ends_ms = (self.call_ends_ms or {}) | {step: at_ms}

    def call_end_ms(self, step: str) -> int:
        return (self.call_ends_ms or {}).get(step, 0)

    def note_forgotten(self, verdict: ParkOrder) -> None:
        self.forgotten = verdict

    def is_looked_up(self, step: str) -> bool:
        return step in (self.looked_up_ms or ())

    def rollback_wait(self, step: str) -> Parked | None:
        return (self.rollback_waits or {}).get(step)

    def has_forgotten_key(self, step: str) -> bool:
        """Whether the step's rollback waits for a statement, without being parked."""
        wait = self.rollback_wait(step)
        return wait is not None and wait.reason_code in KEY_WAITS

    def note_rollback_wait(self, record: Parked) -> None:
        self.rollback_waits = (self.rollback_waits or {}) | {record.step: record}

    def end_rollback_wait(self, step: str) -> bool:
        """Return whether the step had a recorded wait."""
        return (self.rollback_waits or {}).pop(step, None) is not None

    def restore_resolved_steps(self, stored: StoredTransaction) -> None:
        self.resolved_steps = {
            resolution.step: resolution.awaited for resolution in stored.resolved
        }
