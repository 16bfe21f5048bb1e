"""The state of a step's wait for another flow's hold; see `held_keys`."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.policy.holds import WaitFacts, WaitLimits
from raytx.orchestrator.core.policy.verdicts import Ruling
from raytx.orchestrator.core.policy.yielding import AsideFacts
from raytx.orchestrator.core.state.execution import Execution
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.wire.messages import Holder, HolderWait, LockWait, Reply
from raytx.orchestrator.wire.reasons import DEADLOCK
from raytx.orchestrator.wire.records import Staged


class HoldWait(msgspec.Struct, eq=False):
    """The latest E_HELD of a step."""

    # The step as it was in the execution that was refused.
    progress: StepProgress
    refusal: Reply
    lock: LockWait
    terms: HolderWait
    limits: WaitLimits
    received_ms: int
    # The execution in which the step waits; None once the wait is over.
    execution: Execution | None
    ruling: Ruling | None = None
    is_looked_up: bool = False
    # Whether the step waits although the log has its holder asleep. Such steps queue separately.
    is_behind_sleeper: bool = False
    # See `WaitFacts.misses`.
    misses: int = 0
    # When another order first needed one of the waiter's own holds.
    wanted_ms: int = NEVER_MS
    # For a deadlock's victim, the member that is waiting for it.
    heir: Holder | None = None
    # Whether the victim has delayed its decision for that member.
    has_awaited_heir: bool = False
    # Whether the latest refusal that the flow has got was that of a deadlock's victim.
    has_reported_deadlock: bool = False

    @property
    def facts(self) -> WaitFacts:
        return WaitFacts(
            step=self.refusal.step,
            terms=self.terms,
            limits=self.limits,
            received_ms=self.received_ms,
            ruling=self.ruling,
            misses=self.misses,
        )

    @property
    def queue_key(self) -> tuple[str, str, bool]:
        """The key of the queue in which the step waits."""
        # Steps share a queue if their refusals are equal but for the holder, whatever the wording.
        conflict = self.refusal.message.replace(self.lock.holder, "")
        return self.terms.service, conflict, self.is_behind_sleeper

    @property
    def is_victim(self) -> bool:
        return self.ruling in (Ruling.REWIND, Ruling.DEADLOCK)

    def take_back_ruling(self) -> None:
        """Let the step wait on, without another offer of a fallback."""
        self.limits = self.limits._replace(fallback_ms=NEVER_MS)
        self.ruling = None

    def rule_if_out_of_time(self, execution: Execution | None, now_ms: int) -> bool:
        """Rule on a step that has run again and waits for a lock; return False if it has time."""
        if self.execution is execution or self.limits.left_ms(now_ms):
            return False
        self.ruling = self.limits.ruling(now_ms)
        return True

    def deliver_ruling(self) -> Reply:
        """Return the refusal as the flow gets it."""
        self.has_reported_deadlock = self.is_victim
        if not self.is_victim:
            return self.refusal
        return msgspec.structs.replace(self.refusal, message=self.refusal.message + DEADLOCK)


class Aside(NamedTuple):
    """The wait for which a flow has given up its own holds."""

    wait: HoldWait
    facts: AsideFacts
    # The execution that took those holds. It stays `txn.held.execution` until the rewind is logged.
    held: int


class HeirWait(NamedTuple):
    """The execution whose locks a deadlock's victim keeps for its heir; see `heirs`."""

    execution: Execution
    heir: Holder
    since_ms: int
    # The stage that has freed the keys, or None if the victim's decision is going to free them.
    record: Staged | None
