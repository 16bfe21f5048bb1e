"""What the records of a batch's own transaction say about its children."""

from __future__ import annotations

from dataclasses import dataclass

from raytx.definitions.batch import Batch, Findings
from raytx.errors import ErrorCode
from raytx.orchestrator.core.flows.progress import answers_of
from raytx.values.codec import codec_of
from raytx.wire.batches import CHECK, LEFT_OUT, START, START_REST
from raytx.wire.erasure import ERASED
from raytx.wire.log_messages import SpentKey
from raytx.wire.records import Decision, StoredTransaction


@dataclass(frozen=True)
class LoggedBatch:
    """What a batch's own records say about its children, which are known by their positions.

    Attributes:
        outcomes: those that the batch has counted.
        submitted: those whose keys belong to the batch, because it has begun to start them.
        started: those among them whose start the batch has confirmed.
    """

    stored: StoredTransaction
    batch: Batch
    outcomes: dict[int, str]
    submitted: set[int]
    started: set[int]

    @classmethod
    def of(cls, stored: StoredTransaction) -> LoggedBatch:
        logged = cls(stored, Batch.decode(stored.begun.input), {}, set(), set())
        answers = answers_of(stored)
        stages = stored.flow.stages if stored.flow else ()
        chunks = logged.batch.chunks()
        chunk = range(0)
        for step in (step for stage in stages for step in stage.steps):
            answer = answers.get(step.name)
            if answer is None or answer.code:
                continue
            found: Findings = codec_of(Findings).decode(answer.result)
            logged.outcomes.update(found.outcomes())
            if step.operation == CHECK:
                chunk = next(chunks)
                logged.submitted.update(chunk)
            elif step.operation == START:
                logged.started.update(set(chunk).difference(found.by_code.get(LEFT_OUT, ())))
            elif step.operation == START_REST:
                logged.started.update(logged.submitted)
        return logged

    @property
    def uncounted(self) -> list[int]:
        return [one for one in range(len(self.batch.keys)) if one not in self.outcomes]

    @property
    def awaited_keys(self) -> list[str]:
        """The keys that the batch has begun to start, but whose outcomes it has not counted."""
        return [self.batch.keys[one] for one in self.uncounted if one in self.submitted]

    @property
    def own_keys(self) -> list[str]:
        """The keys that the batch has begun to start, and that no other transaction had."""
        own = (one for one in self.submitted if self.outcomes.get(one) != ErrorCode.KEY_USED)
        return [self.batch.keys[position] for position in own]

    @property
    def is_cancelled(self) -> bool:
        decided = self.stored.decided
        return decided is not None and decided.decision is Decision.ABORT


def is_readable_batch(stored: StoredTransaction) -> bool:
    return stored.begun.is_batch and stored.begun.input != ERASED


def outcome_of_earlier(found: StoredTransaction | SpentKey) -> str:
    """A key that was only cancelled has no flow, and its child counts as cancelled."""
    is_cancelled = isinstance(found, StoredTransaction) and not found.begun.flow
    return ErrorCode.CANCELLED if is_cancelled else ErrorCode.KEY_USED


def outcome_of_child(found: StoredTransaction | SpentKey) -> str | None:
    """Return the code of an abort, "" for a commit, or None until the decision is applied."""
    if isinstance(found, SpentKey):
        return found.code
    # A deferred transaction has only after-commit steps left, which wait for an outage to end.
    if found.decided is None or not (found.ended_ms or found.deferral):
        return None
    return found.decided.code
