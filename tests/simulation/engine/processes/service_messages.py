"""Checks that a service gets only commands that the log allows, and gives durable replies."""

from __future__ import annotations

from functools import lru_cache, partial
from typing import override

from raytx.actors.runtime.handler_state.state import State
from raytx.actors.runtime.stored_state.store import Store
from raytx.application.app import App
from raytx.application.participant import Participant, ParticipantSpec
from raytx.storage.tables import SupersededError
from raytx.storage.vote_rows import read_votes
from raytx.testing.simulation.layers import layer
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.service import SimulatedService
from raytx.testing.simulation.processes.shard import SimulatedShard
from raytx.wire.ids import began_ms_of
from raytx.wire.messages import ALL_EXECUTIONS, Command, CommandBundle, Kind, Reply, Status
from raytx.wire.records import Decided, Decision, FlowRecords, StoredTransaction
from raytx.wire.step_names import TURNS, StepKind
from simulation.engine.layered import SimulatedCluster
from simulation.engine.processes.step_checks import StepChecks


@layer
class CheckedService(SimulatedService):
    cluster: SimulatedCluster

    @override
    def open_store(self, spec: ParticipantSpec, service: Participant) -> Store:
        self._migrations = len(getattr(service, "state_migrations", ()))
        self._applied_before = [
            (txn, step)
            for txn, kinds in self.cluster.applied.items()
            for (role, step), kind in kinds.items()
            if role == self.role and kind is Kind.COMMIT
        ]
        return super().open_store(spec, service)

    @override
    def start_serving(self) -> None:
        super().start_serving()
        if self.has_ledger:
            self._check_steps()
        if self.cluster.stores.has_written(self.role):
            self.cluster.coverage.fire("service_rebuilt")
        self._check_redone()
        self.wrote()

    def _check_steps(self) -> None:
        runner = self.actor._runner
        footprints = self.cluster.footprints.setdefault((self.role, self._migrations), {})
        self.step_checks = StepChecks(self.cluster, runner, self._report, footprints)
        runner._handle = partial(self.step_checks.handle, runner._handle)
        runner._handle_all = partial(self.step_checks.handle_all, runner._handle_all)

    @override
    def watched(self, state: State, transaction: str) -> State:
        return self.step_checks.watched(state, transaction)

    @override
    def commanded(self, bundle: CommandBundle) -> None:
        super().commanded(bundle)
        self.cluster.coverage.commanded(bundle.commands)
        for command in bundle.commands:
            key = (command.transaction, command.step)
            if command.kind is Kind.ROLLBACK and key in self._external_calls.values():
                self.cluster.coverage.fire("rollback_during_external_call")
            self.cluster.turn_holders.note_command(self.role, command)
            self._check_decided(command)
            if early := self.cluster.undo_order.note_command(command):
                self.cluster.violation(Guarantee.ATOMIC, early)

    @override
    def replied(self, peer: str, reply: Reply) -> None:
        cluster = self.cluster
        may_deadlock = reply.lock is not None and self.role != TURNS and not cluster.faulty
        if may_deadlock and (cycle := cluster.deadlocks.waits(reply, self.now_ms)):
            cluster.violation(Guarantee.LIVE, f"a deadlock is not resolved: {' -> '.join(cycle)}")
        super().replied(peer, reply)
        if self.role in cluster.databases:
            cluster.sql_answers.note(reply)
        cluster.undo_order.note_reply(reply)
        self._check_turns(reply)
        self._check_durability(reply)

    def _check_redone(self) -> None:
        """Check that queries will see every commit that a predecessor has reported as applied."""
        stores = self.cluster.stores
        retention = self.actor._store.retention
        try:
            self.actor._store.tables.confirm()
        except SupersededError:
            # A successor may have redone the commits first. This process answers no query.
            return
        for txn, step in self._applied_before:
            if self._has_row(txn, step):
                continue
            # A transaction can lose rows to a purge while it sleeps, and then become exempt again.
            is_recent = began_ms_of(txn) >= retention.watermark_ms
            if is_recent or stores.lacks_synced_row(self.role, txn, step):
                text = f"serves without the commit of {txn} {step}, which was applied"
                self._report(Guarantee.KEPT, text)

    @override
    def wrote(self) -> None:
        """Check that the service keeps the ledger rows of every commit that it may have to redo.

        This must hold whichever of the log's retentions a delayed message brings next.
        """
        log = self.cluster.served_log()
        if not (self.serving and log and log.votes and self.role in self.cluster.app.serializable):
            return
        store = self.actor._store
        own = store.retention
        told = self.cluster.retentions.items()
        possible = [own, *(own.joined(ms, exempt) for ms, exempt in told if ms > own.watermark_ms)]
        for txn in log.votes:
            may_expire = any(retention.has_expired(txn) for retention in possible)
            # The log's process may be outdated, so ask its store too.
            if may_expire and store.tables.ledger_rows([txn]) and self._may_redo(txn):
                text = f"may purge the rows of {txn}, whose commit the log still lists for a redo"
                self._report(Guarantee.EXACTLY_ONCE, text)

    def _may_redo(self, transaction: str) -> bool:
        log = self.cluster.stores.read_log()
        rows = [log.votes[transaction]] if transaction in log.votes else []
        votes = read_votes(rows, self.actor._store.tables.damaged)
        states = self.cluster.stores.history_of(self.role, transaction)
        is_applied = any(state.state == "COMMITTED" for state in states)
        return is_applied and any(vote.rows_at(self.role) for vote in votes)

    def _has_row(self, transaction: str, step: str) -> bool:
        """Whether a step has a ledger row, or may have had one that was purged."""
        store = self.actor._store
        is_old = began_ms_of(transaction) < store.retention.watermark_ms
        is_purged = is_old and transaction not in store.retention.exempt
        return is_purged or any(row[1] == step for row in store.tables.ledger_rows([transaction]))

    def _report(self, guarantee: Guarantee, text: str) -> None:
        # Report from the loop, because the runner would mistake a violation for a handler's error.
        self.loop.call_soon(self.cluster.violation, guarantee, f"{self.role} {text}")

    @override
    def dying(self, when: str) -> None:
        this_round = self.actor._round if self.actor and self.has_ledger else ()
        self.cluster.coverage.service_dying([work.command for work in this_round], when)

    def _check_decided(self, command: Command) -> None:
        if command.kind is Kind.PREPARE:
            self._check_begun(command)
            return
        decided = self.cluster.decisions.get(command.transaction)
        if decided and command.kind is Kind.PERFORM:
            for check in self.cluster.perform_checks:
                check(decided)
        if not self._follows(command, decided):
            found = decided.decision.name if decided else "missing"
            if decided and (decided.commits is not None or decided.execution):
                found += f" of {decided.commits or 'all steps'}, execution {decided.execution}"
            self.cluster.violation(
                Guarantee.ATOMIC,
                f"{self.role} got {command.kind.name} of {command.transaction} {command.step}"
                f"{f' (execution {command.execution})' if command.execution else ''}, "
                f"but the durable decision is {found}",
            )

    def _check_begun(self, prepare: Command) -> None:
        """Check that Begun is durable before a service is asked to store a vote."""
        cluster = self.cluster
        txn = prepare.transaction
        is_stored = prepare.stores_vote or self.role not in cluster.app.serializable
        # A prepare without an operation is the reply to an inquiry.
        if not (is_stored and prepare.operation) or txn in cluster.decisions:
            return
        log = cluster.served_log()
        if (
            not (log and txn in log.transactions)
            and txn not in cluster.stores.read_log().transactions
        ):
            text = f"{self.role} must store a vote of {txn}, whose Begun is not durable"
            cluster.violation(Guarantee.DECIDED, text)

    def _follows(self, command: Command, decided: Decided | None) -> bool:
        """Return whether the durable decision allows a commit, rollback or perform."""
        # A resolved COMMIT stands only for what the services' own databases had committed.
        commits = bool(decided and decided.decision is Decision.COMMIT and not decided.is_resolved)
        if command.kind is Kind.ROLLBACK and 0 < command.execution < ALL_EXECUTIONS:
            ended = self.cluster.ended.get(command.transaction)
            if ended is not None and not ended.resolved:
                # Allow the rollback. The transaction's commits have been applied, and a late
                # inquiry may find that the transaction has been purged.
                return True
            # The rollback for a restart needs no decision, but it must not undo the execution that
            # commits.
            return decided is None or not commits or not 0 < decided.execution <= command.execution
        if decided is None:
            if command.kind is not Kind.ROLLBACK:
                return False
            stored = self.cluster.stores.read_log().transactions.get(command.transaction)
            return is_abandoned(stored, command.step)
        if command.kind is Kind.PERFORM:
            return commits or (self.role, command.step) in _after_abort(self.cluster.app)
        is_locking = command.direct is None and command.step_kind is not StepKind.QUERY
        if is_locking and self.cluster.app.by_service[self.role].raytx_kind.locks:
            is_due = commits and command.execution == decided.execution
            if command.kind is Kind.ROLLBACK:
                # An entry that has only refusals is rolled back.
                here = (
                    (step for step in decided.flow.locking if step.service == self.role)
                    if decided.flow
                    else ()
                )
                is_due = commits and (
                    decided.commits is None or any(step.name in decided.commits for step in here)
                )
        else:
            is_due = commits and (decided.commits is None or command.step in decided.commits)
        return is_due is (command.kind is Kind.COMMIT)

    def _check_turns(self, reply: Reply) -> None:
        overlap = self.cluster.turn_holders.note_reply(self.role, reply)
        # An operator may resolve a parked step, and then answers for its late rollback.
        if overlap and not any(txn == reply.transaction for txn, _ in self.cluster.parked):
            self.cluster.violation(Guarantee.SERIALIZABLE, overlap)

    def _check_durability(self, reply: Reply) -> None:
        """Check that APPLIED follows a ledger row, and that an ACK follows a sync."""
        cluster = self.cluster
        txn = reply.transaction
        key = (self.role, reply.step)
        if reply.status is Status.APPLIED:
            if reply.kind is Kind.COMMIT and not self._has_row(txn, reply.step):
                text = f"{self.role} reports {txn} {reply.step} as applied, but has no row"
                cluster.violation(Guarantee.KEPT, text)
            cluster.applied.setdefault(txn, {})[key] = reply.kind
        elif reply.status is Status.ACK and not self.actor._store.tables.is_synced:
            text = f"{self.role} acknowledges {txn} {reply.step} without a sync"
            cluster.violation(Guarantee.KEPT, text)

    def _check_fence(self, shard: SimulatedShard, partition: int) -> None:
        """Check that after a shard gets a reply, no shard with an older epoch gets a reply."""
        epoch = shard.core.epochs.get(partition)
        if epoch is None:
            return
        highest, last = self.cluster.last_replies.get((self.role, partition), (0, ""))
        if epoch < highest or (epoch == highest and last != shard.name):
            self.cluster.violation(
                Guarantee.FENCED,
                f"{self.role} answers {shard.name} with epoch {epoch} of partition {partition} "
                f"after {last} with epoch {highest}",
            )
        self.cluster.last_replies[self.role, partition] = (epoch, shard.name)


@lru_cache(maxsize=64)
def _after_abort(app: App) -> set[tuple[str, str]]:
    return {(step.service, step.name) for saga in app.flows for step in saga.abort_performs}


def is_abandoned(stored: StoredTransaction | None, step: str) -> bool:
    """Return whether a durable stage has abandoned this step."""
    return bool(stored and step in (stored.flow or FlowRecords(stored.replacements)).abandoned())
