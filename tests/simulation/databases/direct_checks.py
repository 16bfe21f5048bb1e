"""Compares the handlers of direct steps that have committed with the log, not with the barriers."""

from __future__ import annotations

from collections.abc import Iterator

from raytx.actors.runtime.databases.protocol.barriers import Barrier, Stage
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId
from raytx.orchestrator.core.flows.progress import answers_of
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.wire.direct_steps import Direct
from raytx.wire.messages import Kind
from raytx.wire.receipt_names import OrderName
from raytx.wire.records import LoggedStep, Resolved, StoredTransaction
from simulation.databases.server import Effect, Prepared, Server
from simulation.engine.layered import SimulatedCluster
from simulation.engine.observers.situations import Situation
from simulation.engine.operations.orders import key_of

Findings = Iterator[tuple[Guarantee, str]]
_HANDLERS = {Kind.COMMIT: Direct.COMMIT, Kind.ROLLBACK: Direct.UNDO}


def stored_of(cluster: SimulatedCluster, txn: str) -> StoredTransaction | None:
    log = cluster.served_log()
    known = cluster.ended.get(txn) or (log.transactions.get(txn) if log else None)
    return known or cluster.stores.read_log().transactions.get(txn)


class DirectChecks:
    """Checks each handler when it commits, and each step's whole history at the end."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        cluster.final_checks.append(self._check_histories)
        for server in cluster.databases.values():
            server.observers.append(self._changed)

    def _changed(self, server: Server, event: str, commit: Prepared) -> None:
        if event != "direct":
            return
        cluster = self._cluster
        txn = commit.owner
        cluster.note("database direct", f"{server.name} {commit.receipt[:3]} {len(commit.steps)}")
        cluster.reach(Situation.DIRECT_STEP)
        stored = stored_of(cluster, txn)
        if stored is not None:
            server.contents.keys.setdefault(txn, key_of(cluster, txn))
        for command, result in commit.steps:
            if stored is None:
                self._report(server, [(Guarantee.DECIDED, f"applies {txn}, which is not logged")])
                continue
            effect = Effect(txn, _order_of(cluster, stored), command.step, command.kind, result)
            self._report(server, self._judge(server, stored, effect))
            server.contents.effects.append(effect)

    def _judge(self, server: Server, stored: StoredTransaction, effect: Effect) -> Findings:
        subject = f"step {effect.step} of {effect.transaction}"
        is_preparing = effect.kind is Kind.PREPARE
        history = self._history(server, stored, effect.step, is_preparing=is_preparing)
        kinds = [one.kind for one in history]
        decided = self._cluster.decisions.get(effect.transaction)
        if effect.step not in (step.name for step in stored.direct_steps):
            yield Guarantee.DECIDED, f"runs {subject}, whose stage is not durable"
        elif effect.kind is Kind.PREPARE and history:
            yield Guarantee.EXACTLY_ONCE, f"applies {subject} again, after {history}"
        elif effect.kind is Kind.PREPARE:
            if stored.ended_ms and not self._is_excused(server, stored, effect.step):
                yield Guarantee.ATOMIC, f"applies {subject} after its end"
        elif kinds != [Kind.PREPARE] or history[0].result != effect.result:
            yield Guarantee.EXACTLY_ONCE, f"finishes {subject} with {effect}, after {history}"
        elif (effect.kind is Kind.COMMIT) != (effect.step in ((decided and decided.commits) or ())):
            yield Guarantee.ATOMIC, f"finishes {subject} against the decision {decided}"
        elif decided is None and effect.step not in stored.flow.abandoned():
            yield Guarantee.DECIDED, f"undoes {subject} before the log has given it up"
        elif decided is not None and (overtaken := self._overtaken(server, stored, effect)):
            yield Guarantee.SERIALIZABLE, f"finishes {subject} out of turn, before {overtaken}"

    def _overtaken(self, server: Server, stored: StoredTransaction, effect: Effect) -> str:
        """Name a step whose handler should have run before this one."""
        stages = {step.name: stage.number for stage in stored.flow.stages for step in stage.steps}
        commits = stored.decided and stored.decided.commits
        abandoned = stored.flow.abandoned()
        for step in _steps_at(server, stored):
            is_pending = len(self._history(server, stored, step.name)) == 1
            if not is_pending or self._is_excused(server, stored, step.name):
                continue
            is_older = stages[step.name] < stages[effect.step]
            is_newer = stages[step.name] > stages[effect.step] and effect.step not in abandoned
            if step.name in (commits or ()):
                precedes = effect.kind is Kind.COMMIT and is_older and step.direct & Direct.COMMIT
            else:
                precedes = (effect.kind is Kind.COMMIT or is_newer) and step.direct & Direct.UNDO
            if precedes:
                return step.name
        return ""

    def _check_histories(self) -> None:
        for server in self._cluster.databases.values():
            for stored in self._cluster.ended.values():
                for step in _steps_at(server, stored):
                    if not self._is_excused(server, stored, step.name):
                        self._report(server, self._judge_history(server, stored, step))

    def _judge_history(
        self, server: Server, stored: StoredTransaction, step: LoggedStep
    ) -> Findings:
        history = self._history(server, stored, step.name)
        commits = step.name in (stored.decided.commits or ())
        finish = Kind.COMMIT if commits else Kind.ROLLBACK
        due = [Kind.PREPARE, finish] if step.direct & _HANDLERS[finish] else [Kind.PREPARE]
        answer = answers_of(stored).get(step.name)
        subject = f"{step.name} of {stored.begun.transaction}"
        has_result = answer is not None and not answer.code
        if (history or has_result) and [one.kind for one in history] != due:
            yield Guarantee.ATOMIC, f"has {history} for the step {subject}, instead of {due}"
        elif has_result and history[0].result != answer.result:
            yield Guarantee.ATOMIC, f"has another result for the step {subject} than the log"

    def _history(
        self, server: Server, stored: StoredTransaction, step: str, *, is_preparing: bool = False
    ) -> list[Effect]:
        """Return a step's effects, beginning with those of a lost run that has left changes."""
        txn = stored.begun.transaction
        order = _order_of(self._cluster, stored)
        effects = [one for one in server.contents.effects if (one.order, one.step) == (order, step)]
        if ExecutionId(txn, 0) in server.contents.expired and (is_preparing or effects[2:]):
            effects = _without_expired_undo(effects)
        owners = {txn}
        for lost in {one.transaction for one in effects if one.transaction < txn}:
            kinds = {one.kind for one in effects if one.transaction == lost}
            if self._is_lost(server, lost) and Kind.ROLLBACK not in kinds:
                owners.add(lost)
        # An heir has ended the lost run's step, and its key may since be reused.
        barrier = OrderName.of_step(stored.begun, step).barrier
        others = {one.transaction for one in effects}
        others |= _finishers(server, barrier, Stage.KEPT)
        committers = _finishers(server, barrier, Stage.COMMITTED)
        others |= {other for other in committers if not self._is_lost(server, other)}
        heirs = {other for other in others if min(owners) < other < txn}
        return [one for one in effects if one.transaction in ({txn} if heirs else owners)]

    def _is_lost(self, server: Server, txn: str) -> bool:
        is_expired = any(vote.transaction == txn for vote in server.contents.expired)
        return stored_of(self._cluster, txn) is None and not is_expired

    def _is_excused(self, server: Server, stored: StoredTransaction, step: str) -> bool:
        """An operator enters what a restore has lost, and what they resolve, by hand."""
        txn = stored.begun.transaction
        decided = stored.decided
        if (decided and decided.is_resolved) or any(
            vote.transaction == txn for vote in server.lost
        ):
            return True
        records = (one.record for one in self._cluster.stores.whole_log())
        return any(
            isinstance(one, Resolved) and (one.transaction, one.step) == (txn, step)
            for one in records
        )

    def _report(self, server: Server, findings: Findings) -> None:
        for guarantee, text in findings:
            self._cluster.violation(guarantee, f"the database of {server.name} {text}")


def _finishers(server: Server, identity: str, stage: Stage) -> set[str]:
    """Return the transactions that have brought a step to a stage, perhaps without any handler.

    The key does not identify the step, because every redrive of an order has a barrier of its own.
    """
    barriers = [Barrier.of(commit.receipt) for commit in server.contents.direct]
    return {
        barrier.owner
        for barrier in barriers
        if barrier.stage is stage and barrier.identity == identity
    }


def _without_expired_undo(effects: list[Effect]) -> list[Effect]:
    """A backup may be older than a barrier's retention. An undone step may then be taken again."""
    kinds = [one.kind for one in effects[:2]]
    return effects[2:] if kinds == [Kind.PREPARE, Kind.ROLLBACK] else effects


def _steps_at(server: Server, stored: StoredTransaction) -> list[LoggedStep]:
    return [step for step in stored.direct_steps if step.service == server.name]


def _order_of(cluster: SimulatedCluster, stored: StoredTransaction) -> str:
    """A redrive runs every step again, unless it has the identity of one that was lost."""
    begun = stored.begun
    return f"{key_of(cluster, begun.transaction)} {begun.identity if begun.redrive_of else ''}"
