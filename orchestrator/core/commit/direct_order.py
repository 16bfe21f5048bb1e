"""The order in which the direct steps of a flow are finished.

Each database undoes a flow's steps newest first, whatever the flow's `rollback_order`. It then
commits the flow's `transact_` steps, and runs the `commit_x` handlers oldest first. But those do
not wait for an undo that is waiting for another service. A step without the handler in question
waits for nothing, and delays nothing.

What follows a commit must see it, so the after-commit steps, starts and signals come last of all.
"""

from __future__ import annotations

from bisect import insort
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from raytx.orchestrator.core.commit.rollback_order import stage_of
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import AnyStep, StepProgress, handlers_of
from raytx.orchestrator.core.state.transaction import Transaction, fate_of
from raytx.wire.direct_steps import Direct
from raytx.wire.messages import Kind
from raytx.wire.records import Decided
from raytx.wire.step_names import StepKind


@dataclass
class _Database:
    """The steps that run in order at one database. Each list has the next step at its end."""

    seals: list[StepProgress] = field(default_factory=list)
    commits: list[StepProgress] = field(default_factory=list)
    undos: list[StepProgress] = field(default_factory=list)
    # Those of `undos` that are not due yet.
    later_undos: list[StepProgress] = field(default_factory=list)

    def take_due_undos(self) -> Iterator[StepProgress]:
        newest = _next_unfinished(self.undos)
        while self.later_undos and not _waits_for(self.later_undos[-1], newest):
            yield self.later_undos.pop()

    def due_commit(self, must_wait: Callable[[StepProgress], bool]) -> StepProgress | None:
        undo = _next_unfinished(self.undos)
        if (undo and not must_wait(undo)) or _next_unfinished(self.seals):
            return None
        return _next_unfinished(self.commits)


class DirectQueues:
    """The unfinished direct steps of a decided flow, queued so that a reply needs no search.

    The queues follow acknowledgements. Build new ones after an operator has resolved a step.
    """

    def __init__(self, txn: Transaction) -> None:
        fates = dict(_fates(txn))
        self._positions = {progress: position for position, progress in enumerate(fates)}
        self._databases: defaultdict[str, _Database] = defaultdict(_Database)
        # The steps that wait for no other direct step, oldest first.
        self._commits: list[StepProgress] = []
        self._rollbacks: list[StepProgress] = []
        for progress, kind in fates.items():
            self._queue_for(progress, kind).append(progress)
        for database in self._databases.values():
            database.commits.reverse()
            database.later_undos = list(database.undos)
        for seal in filter(_is_seal, txn.steps.values()):
            self._databases[seal.step.service].seals.append(seal)

    def take_due(
        self, must_wait: Callable[[StepProgress], bool]
    ) -> list[tuple[StepProgress, Kind]]:
        """Return the steps whose commit or rollback may be sent now, oldest first.

        `must_wait` says whether a rollback waits for that of a later stage, at any service.
        """
        due = dict.fromkeys(self._commits, Kind.COMMIT)
        self._commits.clear()
        for database in self._databases.values():
            for progress in database.take_due_undos():
                insort(self._rollbacks, progress, key=self._positions.__getitem__)
            if commit := database.due_commit(must_wait):
                due[commit] = Kind.COMMIT
        while self._rollbacks and not must_wait(self._rollbacks[-1]):
            due[self._rollbacks.pop()] = Kind.ROLLBACK
        unsent = [progress for progress in due if progress.phase < Phase.FINISHING]
        unsent.sort(key=self._positions.__getitem__)
        return [(progress, due[progress]) for progress in unsent]

    def _queue_for(self, progress: StepProgress, kind: Kind) -> list[StepProgress]:
        database = self._databases[progress.step.service]
        if kind is Kind.COMMIT:
            return database.commits if _is_ordered(progress, Direct.COMMIT) else self._commits
        return database.undos if _is_ordered(progress, Direct.UNDO) else self._rollbacks


def newest_undos(undos: Iterable[StepProgress]) -> list[StepProgress]:
    """Return those of some pending undos that belong to the latest stage at their database."""
    undos = list(undos)
    latest: dict[str, int] = {}
    for progress in undos:
        service = progress.step.service
        latest[service] = max(latest.get(service, 0), _stage_of(progress))
    return [one for one in undos if _stage_of(one) == latest[one.step.service]]


def is_undone_after(step: AnyStep, other: StepProgress) -> bool:
    """Whether both steps have undos at one database, and `other` is the newer one."""
    is_newer = other.step.service == step.service and stage_of(other.step) > stage_of(step)
    return is_newer and _has(step, Direct.UNDO) and _is_ordered(other, Direct.UNDO)


def awaits_commits(txn: Transaction) -> bool:
    """Whether the after-commit steps, starts and signals of a committed flow must wait."""
    assert txn.decided is not None
    if not (txn.decided.sealed or txn.has_direct_steps):
        return False
    # The newest step is finished last, so this search is short while the flow must wait.
    return any(_is_pending_commit(txn.decided, one) for one in reversed(txn.steps.values()))


def _is_pending_commit(decided: Decided, progress: StepProgress) -> bool:
    if _is_seal(progress):
        return bool(decided.sealed) and _delays_others(progress)
    return (
        _is_ordered(progress, Direct.COMMIT)
        and fate_of(decided, progress.step.name, is_locking=False) is Kind.COMMIT
    )


def _fates(txn: Transaction) -> Iterator[tuple[StepProgress, Kind]]:
    """Yield the direct steps in the order in which the flow has made them."""
    assert txn.decided is not None
    direct = [progress for progress in txn.steps.values() if handlers_of(progress.step)]
    for progress in sorted(direct, key=_stage_of):
        if progress.phase is not Phase.DONE:
            yield progress, fate_of(txn.decided, progress.step.name, is_locking=False)


def _next_unfinished(queue: list[StepProgress]) -> StepProgress | None:
    """Drop the finished steps from the end of a queue, and return the step that is then last."""
    while queue and not _delays_others(queue[-1]):
        queue.pop()
    return queue[-1] if queue else None


def _waits_for(undo: StepProgress, newest: StepProgress | None) -> bool:
    return newest is not None and _stage_of(undo) < _stage_of(newest)


def _is_seal(progress: StepProgress) -> bool:
    return progress.step_kind is StepKind.SEAL


def _is_ordered(progress: StepProgress, handler: Direct) -> bool:
    return _delays_others(progress) and _has(progress.step, handler)


def _delays_others(progress: StepProgress) -> bool:
    return progress.needs_undo


def _has(step: AnyStep, handler: Direct) -> bool:
    # `IntFlag` would build a new member for each result, which is slow.
    return bool(int(handlers_of(step)) & int(handler))


def _stage_of(progress: StepProgress) -> int:
    return stage_of(progress.step)
