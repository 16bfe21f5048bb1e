"""Keeps the `timeout` of a flow's steps running when they are sent again.

A step is sent again after a parking or a restart, and after its flow has stepped aside. Steps are
known by their plain names here, so a call that replaces an unanswered one gets only its remaining
time. A restart does not lose the start of a call, which is the time of its stage. Locking steps are
not logged, and queries leave no vote to repeat, so both get their whole time after a restart.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raytx.definitions.asked import FlowStep
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.wire.records import Staged
from raytx.wire.replacements import plain_name
from raytx.wire.step_names import StepKind


class StepTimeouts:
    """The timeouts of one flow. Their ends are on the shard's clock."""

    __slots__ = ("_kept_ms", "_logged_ms", "_met", "_running_ms")

    def __init__(self, stages: Sequence[Staged] = ()) -> None:
        # The ends of the timeouts of unanswered steps, and those that apply to their next sending.
        self._running_ms: dict[str, int] = {}
        self._kept_ms: dict[str, int] = {}
        # When an earlier shard has logged each call whose answer is not in the log, in Unix ms.
        self._logged_ms: dict[str, int] = {}
        # The full names of the calls that have succeeded in time.
        self._met: set[str] = set()
        for stage in stages:
            self.end(answer.step for answer in stage.answers)
            for step in stage.steps:
                if step.kind is not StepKind.QUERY:
                    self._logged_ms.setdefault(plain_name(step.name), stage.at_ms)

    def take(self, step: FlowStep, now_ms: int, wall_ms: int) -> int:
        """Return when the timeout of a step ends, if it is sent now. That may be in the past."""
        if step.name in self._met:
            return NEVER_MS
        name = plain_name(step.name)
        used_ms = max(wall_ms - self._logged_ms.pop(name, wall_ms), 0)
        end_ms = min(now_ms + step.timeout_ms - used_ms, self._kept_ms.pop(name, NEVER_MS))
        self._running_ms[name] = min(end_ms, self._running_ms.get(name, NEVER_MS))
        return end_ms

    def note_success(self, call: str) -> None:
        """The call needs no timeout any more, because its service only repeats the vote."""
        self._met.add(call)

    def end(self, steps: Iterable[str]) -> None:
        """Forget the timeouts of steps that have been answered."""
        for name in map(plain_name, steps):
            self._running_ms.pop(name, None)
            self._kept_ms.pop(name, None)
            self._logged_ms.pop(name, None)

    def keep(self, step: str, end_ms: int) -> None:
        self._kept_ms[plain_name(step)] = end_ms

    def keep_all(self) -> None:
        self._kept_ms |= self._running_ms

    def renew_all(self) -> None:
        self._running_ms.clear()
        self._kept_ms.clear()
        self._logged_ms.clear()

    def next_end_ms(self, now_ms: int) -> int:
        return min((end for end in self._kept_ms.values() if end > now_ms), default=NEVER_MS)
