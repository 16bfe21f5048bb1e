"""Tracks which pivot protects a flow that is awake; `policy/pivots.py` has the rules."""

from __future__ import annotations

from collections.abc import Container, Sequence

import msgspec
from msgspec.structs import replace

from raytx.orchestrator.core.policy.pivots import Protection, protection_of
from raytx.wire.records import FlowEnd, LoggedStep, Staged, StepAnswer


class Pivots(msgspec.Struct, eq=False):
    """A flow has this from its first pivot on. Unlike the flow's run, it outlasts a parking."""

    protection: Protection | None = None
    # The pivot of the latest stage, and its answer, which only the next record stores.
    latest: LoggedStep | None = None
    answer: StepAnswer | None = None
    # The result that an operator has found for that pivot, as msgpack.
    found_result: bytes = b""
    # Whether a cancel is waiting for the answer.
    has_held_cancel: bool = False

    @classmethod
    def of(cls, stages: Sequence[Staged]) -> Pivots | None:
        if not any(stage.pivot for stage in stages):
            return None
        return cls(protection_of(stages), stages[-1].steps[0] if stages[-1].pivot else None)

    @property
    def unanswered(self) -> LoggedStep | None:
        return self.latest if self.answer is None else None

    def note_stage(self, stage: Staged) -> None:
        self.latest = stage.steps[0] if stage.pivot else None
        self.answer = None
        self.found_result = b""
        if stage.pivot and self.protection is None:
            self.protection = Protection(stage.pivot)

    def note_sent(self, step: str) -> None:
        """A step is sent again. It is protected anew unless it is known to have been served."""
        if self.answer is not None and self.answer.step == step and self.answer.code:
            self.answer = None
            self.protection = self.protection or Protection(step)

    def note_answer(self, answer: StepAnswer) -> None:
        """Take the answer to any step. The ledger repeats a pivot's first answer ever after."""
        step = self.unanswered
        if step is None or step.name != answer.step:
            return
        self.answer = answer
        if self.protection is not None and self.protection.step == step.name:
            self.protection = self.protection.after(answer, may_abort=step.may_abort)
        if self.protection is not None:
            self.has_held_cancel = False

    def release(self, stages: Sequence[Staged], harmless: Container[str]) -> None:
        """End the protection of the steps for which the deployed code passes `may_abort`."""
        self.protection = protection_of(stages, filter(None, [self.answer]), harmless)

    def with_answer(self, end: FlowEnd) -> FlowEnd:
        """Add the latest answer to an ABORT, for the outcome and for the rules of redrives."""
        if self.answer is None or any(one.step == self.answer.step for one in end.answers):
            return end
        return replace(end, answers=[self.answer, *end.answers])
