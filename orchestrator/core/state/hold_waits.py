"""A flow's own holds, and the waits of its steps for the holds of others; see `held_keys`."""

from __future__ import annotations

from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.policy.holds import WaitFacts, WaitLimits
from raytx.orchestrator.core.policy.verdicts import RefusalCause
from raytx.orchestrator.core.policy.yielding import AsideFacts
from raytx.orchestrator.core.state.execution import Execution
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.wire.messages import Command, Holder, HolderWait, Kind, LockWait, Reply
from raytx.wire.reasons import DEADLOCK
from raytx.wire.records import NO_PART, Part, Staged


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
    cause: RefusalCause | None = None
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
            cause=self.cause,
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
        return self.cause in (RefusalCause.REWIND, RefusalCause.DEADLOCK)

    def take_back_refusal(self) -> None:
        """Let the step wait on, without another offer of a fallback."""
        self.limits = self.limits._replace(fallback_ms=NEVER_MS)
        self.cause = None

    def refuse_if_out_of_time(self, execution: Execution | None, now_ms: int) -> bool:
        """Refuse a step that has run again and waits for a lock; return False if it has time."""
        if self.execution is execution or self.limits.left_ms(now_ms):
            return False
        self.cause = self.limits.cause_at(now_ms)
        return True

    def deliver_refusal(self) -> Reply:
        """Return the refusal as the flow gets it."""
        self.has_reported_deadlock = self.is_victim
        if not self.is_victim:
            return self.refusal
        return replace(self.refusal, message=self.refusal.message + DEADLOCK)


class Aside(NamedTuple):
    """The wait for which a flow has given up its own holds."""

    wait: HoldWait
    facts: AsideFacts
    # The execution that took those holds. `HoldState.part` names it until the rewind is logged.
    held: int


class HeirWait(NamedTuple):
    """The execution whose locks a deadlock's victim keeps for its heir; see `held_keys`."""

    execution: Execution
    heir: Holder
    since_ms: int
    # The stage that has freed the keys, or None if the victim's decision is going to free them.
    record: Staged | None


class HoldState(msgspec.Struct, eq=False):
    """All that a transaction knows about holds. Only state in raytx can be held."""

    # The latest part that the log has stored, or `NO_PART` if the flow holds nothing.
    part: Part = NO_PART
    # Whether there is such a part. Every command reads this, and a property would be slower.
    is_holding: bool = False
    # The steps of the running part that have met holds, by name. This outlasts their executions.
    waits: dict[str, HoldWait] | None = None
    # Set while a flow that gives up its holds waits to be dequeued, or waits for its heir.
    aside: Aside | None = None
    heir_wait: HeirWait | None = None
    # See `HolderWait.must_follow`.
    must_follow: tuple[str, ...] = ()

    def note_part(self, part: Part) -> None:
        self.part = part
        self.is_holding = bool(part.execution)
        self.waits = None

    def note_wait(self, wait: HoldWait) -> None:
        self.waits = (self.waits or {}) | {wait.refusal.step: wait}

    def forget_waits(self) -> None:
        self.waits = None

    def cancel_delayed_decision(self) -> None:
        self.heir_wait = None

    def stop_yielding(self) -> None:
        self.aside = None
        self.heir_wait = None

    def wait_of(self, step: str) -> HoldWait | None:
        return self.waits.get(step) if self.waits else None

    def were_taken_by(self, execution: int) -> bool:
        """Whether an execution has ended in a logged part, so that its locks have become holds."""
        return execution <= self.part.execution

    def is_waiting(self, execution: Execution | None) -> bool:
        """Whether the transaction is suspended, or stands aside, until another hold ends."""
        if self.aside is not None:
            return self.aside.held != self.part.execution
        return execution is not None and bool(execution.stalled and execution.waiters)

    def queued_for(self, execution: Execution | None) -> HoldWait | None:
        """Return the wait for which the transaction is suspended, or stands aside."""
        if self.aside is not None:
            return self.aside.wait
        waits = (self.waits or {}).values() if self.is_waiting(execution) else ()
        return next((wait for wait in waits if wait.execution is execution), None)

    def added_to(self, command: Command, execution: Execution | None, service: str) -> Command:
        """Add the fields of a transaction that has holds, or has met those of another flow."""
        terms = command.locks
        lost = self.lost_deadlock
        if self.is_holding:
            terms = replace(terms, held=self.part.execution, unsettled=self.part.unsettled)
        if self.waits and execution is not None and command.kind is Kind.PREPARE:
            command = replace(command, ticket=execution.tickets.get(service, 0))
        elif command.execution and lost and lost.heir:
            terms = replace(terms, heir=lost.heir.transaction)
        return replace(command, locks=terms)

    @property
    def keeps_locks_for_heir(self) -> bool:
        return self.heir_wait is not None

    @property
    def lost_deadlock(self) -> HoldWait | None:
        """The wait for which the running part is the victim of a deadlock."""
        return next((wait for wait in (self.waits or {}).values() if wait.is_victim), None)
