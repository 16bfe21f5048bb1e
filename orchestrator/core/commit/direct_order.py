"""The order in which the direct steps of a flow are finished.

Each database undoes a flow's steps newest first, even behind a parked undo. It then commits the
flow's `transact_` steps, and runs the `commit_x` handlers oldest first. A step without the handler
in question waits for nothing, and delays nothing.

What follows a commit must see it, so the after-commit steps, starts and signals come last of all.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import cast

from raytx.orchestrator.core.flows.progress import StagedStep
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import StepProgress, handlers_of
from raytx.orchestrator.core.state.transaction import Transaction, fate_of
from raytx.orchestrator.wire.direct_steps import Direct
from raytx.orchestrator.wire.messages import SEAL, Kind


def due_finishes(txn: Transaction) -> Iterator[tuple[StepProgress, Kind]]:
    """Yield the direct steps of a decided flow whose commit or rollback may be sent now."""
    fates = dict(_fates(txn))
    unfinished = [progress for progress in fates if _delays_others(progress)]
    undos = [one for one in unfinished if fates[one] is Kind.ROLLBACK and _has(one, Direct.UNDO)]
    commits = [one for one in unfinished if fates[one] is Kind.COMMIT and _has(one, Direct.COMMIT)]
    waiting = {*undos, *commits}.difference(newest_undos(undos))
    busy = {progress.step.service for progress in undos} | _sealed_services(txn)
    for progress in commits:
        if progress.step.service not in busy:
            waiting.remove(progress)
            busy.add(progress.step.service)
    for progress, kind in fates.items():
        if progress.phase < Phase.FINISHING and progress not in waiting:
            yield progress, kind


def newest_undos(undos: Iterable[StepProgress]) -> list[StepProgress]:
    """Return those of some pending undos that belong to the latest stage at their database."""
    undos = list(undos)
    latest: dict[str, int] = {}
    for progress in undos:
        service = progress.step.service
        latest[service] = max(latest.get(service, 0), _stage_of(progress))
    return [one for one in undos if _stage_of(one) == latest[one.step.service]]


def awaits_operator(txn: Transaction, rollback: StepProgress) -> bool:
    """Whether a rollback is parked, or is an undo that waits behind a parked one."""
    if rollback.parked or not (txn.may_be_parked and _has(rollback, Direct.UNDO)):
        return rollback.parked
    return any(
        other.parked and _stage_of(other) > _stage_of(rollback)
        for other, kind in _fates(txn)
        if kind is Kind.ROLLBACK and other.step.service == rollback.step.service
        if _has(other, Direct.UNDO) and _delays_others(other)
    )


def awaits_commits(txn: Transaction) -> bool:
    """Whether the after-commit steps, starts and signals of a committed flow must wait."""
    assert txn.decided is not None
    if txn.decided.sealed and _sealed_services(txn):
        return True
    return txn.has_direct_steps and any(
        kind is Kind.COMMIT and _has(progress, Direct.COMMIT) and _delays_others(progress)
        for progress, kind in _fates(txn)
    )


def _fates(txn: Transaction) -> Iterator[tuple[StepProgress, Kind]]:
    """Yield the direct steps in the order in which the flow has made them."""
    assert txn.decided is not None
    direct = [progress for progress in txn.steps.values() if handlers_of(progress.step)]
    for progress in sorted(direct, key=_stage_of):
        if progress.phase is not Phase.DONE:
            yield progress, fate_of(txn.decided, progress.step.name, is_locking=False)


def _sealed_services(txn: Transaction) -> set[str]:
    """Return the databases that have yet to commit the flow's `transact_` steps."""
    seals = (progress for progress in txn.steps.values() if progress.step.operation == SEAL)
    return {progress.step.service for progress in seals if _delays_others(progress)}


def _delays_others(progress: StepProgress) -> bool:
    return progress.phase is not Phase.DONE and not progress.resolved


def _has(progress: StepProgress, handler: Direct) -> bool:
    return bool(handlers_of(progress.step) & handler)


def _stage_of(progress: StepProgress) -> int:
    return cast("StagedStep", progress.step).stage
