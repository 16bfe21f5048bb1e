"""A step's wait for another flow's hold, and the choice of a deadlock's victim; see `held_keys`."""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from raytx.orchestrator.core.state.execution import Execution
from raytx.orchestrator.core.state.step_progress import NEVER_MS, StepProgress
from raytx.orchestrator.wire.ids import begin_order
from raytx.orchestrator.wire.messages import Holder, HolderWait, LockWait, Reply

# The message of a refusal that breaks a deadlock ends with this text.
DEADLOCK = ": a deadlock, because that transaction is waiting for a key that this one holds"
_REFUSAL = re.compile(r"key .(.*). is held by transaction ([0-9a-f]{32})\b")


class Ruling(Enum):
    """Why a refusal stands."""

    # The holder is asleep, or the waiter has a caller who cannot wait any longer.
    FINAL = auto()
    # It is time for a fallback. A flow that does not catch the error goes on waiting.
    FALLBACK = auto()
    # The waiter is a deadlock's victim, and a rewind would free the key that is needed, or not.
    REWIND = auto()
    DEADLOCK = auto()


class WaitLimits(NamedTuple):
    """When a step first met a hold, and when it gets each ruling, on the shard's clock."""

    since_ms: int
    fallback_ms: int
    final_ms: int
    # The step's own timeout, which must outlast the offer of a fallback.
    timeout_ms: int

    def left_ms(self, now_ms: int) -> int:
        return max(min(self.fallback_ms, self.final_ms) - now_ms, 0)

    def ruling(self, now_ms: int) -> Ruling | None:
        if now_ms >= self.final_ms:
            return Ruling.FINAL
        return Ruling.FALLBACK if now_ms >= self.fallback_ms else None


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
    # How often in a row the hold had already ended, although its service did not know that yet.
    misses: int = 0

    @property
    def place(self) -> tuple[str, str]:
        """A name that is the same for all steps that a key's next holder would refuse too."""
        return self.terms.service, self.refusal.message.replace(self.lock.holder, "")

    @property
    def is_victim(self) -> bool:
        return self.ruling in (Ruling.REWIND, Ruling.DEADLOCK)

    @property
    def offer(self) -> Ruling | None:
        """The offer of a fallback, unless the transaction is known to have none."""
        return Ruling.FALLBACK if self.limits.fallback_ms < NEVER_MS else None

    def ruling_behind(self, path: list[Holder], *, is_patient: bool) -> Ruling | None:
        """Return the ruling that applies at once behind these holders."""
        if any(holder.is_parked for holder in path):
            return Ruling.FINAL if self.terms.has_caller else self.offer
        return self.offer if not is_patient and any(one.may_take_long for one in path) else None

    def runs_out(self, execution: Execution | None, now_ms: int) -> bool:
        """Rule on a step that has run again and waits for a lock; return False if it has time."""
        if self.execution is execution or self.limits.left_ms(now_ms):
            return False
        self.ruling = self.limits.ruling(now_ms)
        return True

    def ruled(self) -> Reply:
        message = self.refusal.message + DEADLOCK * self.is_victim
        return msgspec.structs.replace(self.refusal, message=message)


def lock_of(refusal: Reply) -> LockWait | None:
    """Return the held key. A service that has restarted knows only its refusal's message."""
    found = None if refusal.lock else _REFUSAL.match(refusal.message)
    return LockWait(found[1], found[2]) if found else refusal.lock


def victim_of(cycle: list[Holder]) -> tuple[str, Ruling]:
    """Choose the member that loses the least. Each waits for the next, and the last for the first.

    The best victim can rewind, and has been charged least often. After that comes one whose caller
    can submit it again, and then the youngest. A member that could not give way is chosen again
    only after all others. Every shard makes the same choice.
    """
    waits = [holder.wait for holder in cycle if holder.wait]
    helps = [waits[place - 1].service in wait.frees for place, wait in enumerate(waits)]

    def rank(place: int) -> tuple[bool, bool, int, bool, str]:
        wait, age = waits[place], begin_order(cycle[place].transaction)
        return helps[place], not wait.is_stuck, -wait.reruns * helps[place], wait.has_caller, age

    place = max(range(len(cycle)), key=rank)
    return cycle[place].transaction, Ruling.REWIND if helps[place] else Ruling.DEADLOCK
