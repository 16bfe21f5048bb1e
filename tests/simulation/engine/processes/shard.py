"""Checks a shard's invariants, timers and deadlines, and counts the failures that it meets."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from math import inf
from typing import Any, NoReturn, override

import msgspec

from raytx.errors import ErrorCode
from raytx.orchestrator.core.effects import Effects
from raytx.rpc.shortcuts import Shortcut
from raytx.storage.tables import SupersededError
from raytx.testing.simulation.decoders import APPEND, APPENDED, INQUIRIES, REPLIES, REQUESTS
from raytx.testing.simulation.layers import layer
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.process import NetworkMessage
from raytx.testing.simulation.processes.shard import SimulatedShard
from raytx.wire.ids import PARTITIONS, began_ms_of, partition_of, partition_of_key
from raytx.wire.log_messages import TakeReply
from raytx.wire.messages import Inquiry, OutcomeStatus, Reply, Status
from raytx.wire.records import Decided, Decision, Parked, Record
from raytx.wire.subflows import RunsAs, runs_as
from simulation.engine.layered import SimulatedCluster
from simulation.engine.processes.shortcut import SimulatedShortcut

_TAKEN = msgspec.msgpack.Decoder(TakeReply)


@layer
class CheckedShard(SimulatedShard):
    cluster: SimulatedCluster

    # When the coordinator has to be woken next, in simulated time.
    _due_ms: float = inf

    @override
    def boot(self) -> None:
        self.partitions = range(
            int(self.role.removeprefix("shard-")), PARTITIONS, self.cluster.shards
        )
        # Records whose append is not answered yet.
        self.appending: list[Record] = []
        # Transactions that were undecided and past their deadline when the shard took them over.
        self._overdue: set[str] = set()
        super().boot()
        relay = self.actor._relay
        relay._receive = partial(self._receive_own, relay._receive)
        unknown = self.actor._unknown
        unknown.still_unknown = partial(self._still_unknown, unknown.still_unknown)

    @override
    def start_serving(self) -> None:
        # A simulated disaster ends every call of the lost run, so no answer needs to wait for one.
        self.actor._core.lost_calls.call_ms_max = {}
        super().start_serving()

    @override
    def _observe(self, apply: Callable[[Effects], None], effects: Effects) -> None:
        super()._observe(partial(self._check_effects, apply), effects)

    def _check_effects(self, apply: Callable[[Effects], None], effects: Effects) -> None:
        self.core.check()
        self._check_records(effects.records)
        for _, outcome in effects.outcomes:
            is_decided = outcome.status in (OutcomeStatus.COMMITTED, OutcomeStatus.ABORTED)
            if is_decided and outcome.applied:
                self.cluster.check_applied(outcome.transaction)
        if self.cluster.calm is not None:
            self.cluster.calm.queued(chain(*effects.commands.values()))
        self.cluster.speculation.built(chain(*effects.commands.values()), self.core._open.by_id)
        self._check_punctual()
        apply(effects)

    @property
    def unlogged(self) -> Sequence[Record]:
        """Records that the log has not confirmed."""
        return [*self.appending, *self.actor._appender._queue] if self.serving else ()

    @override
    async def call(self, role: str, method: str, payload: Any) -> bytes:
        coverage = self.cluster.coverage
        is_retry = bool(self.appending)
        if method == "append":
            self.appending = [item.record for item in APPEND.decode(payload).records]
        answer = await super().call(role, method, payload)
        held = self.core._open.by_id
        if method == "exchange" and not role.startswith("shard-"):
            self._note_replies(answer)
        elif method == "append":
            if is_retry:
                results = zip(self.appending, APPENDED.decode(answer).results, strict=False)
                coverage.appended_again(results, held, self.actor._now_ms())
            self.appending = []
        elif method == "take":
            self._overdue = {
                stored.begun.transaction
                for stored in _TAKEN.decode(answer).open
                if stored.decided is None
                and stored.begun.deadline_ms <= self.wall_ms()
                and stored.begun.origin is None
                and runs_as(stored.begun) in ("", RunsAs.SUBMITTED)
                # An operator's retry after a restore renews the deadline.
                and not (stored.predates_loss or stored.retried_after_loss)
                and not (stored.woken_ms or (stored.flow and stored.flow.wakes))
            }
        return answer

    @override
    def shortcut_to(self, actor: str) -> Shortcut | None:
        # `Options` gets no further fields, so only a subclass has this one.
        if not getattr(self.cluster.options, "shortcuts", False):
            return None
        return SimulatedShortcut(self, actor.removeprefix("service-"), self._note_replies)

    def _note_replies(self, answer: bytes) -> None:
        held = self.core._open.by_id
        for reply in REPLIES.decode(answer).replies:
            if reply.transaction in held:
                self.cluster.coverage.answered(held[reply.transaction], reply)

    @override
    def dying(self, _when: str) -> None:
        held = self.open if self.serving else None
        self.cluster.coverage.shard_dying(self.role, self.partitions, held, self.unlogged)

    @override
    def end(self, error: BaseException) -> NoReturn:
        if isinstance(error, SupersededError) and self._owns_all_it_claims():
            text = f"{self.role} exits as superseded, although it owns all its partitions"
            self.cluster.violation(Guarantee.EFFICIENT, text)
        super().end(error)

    def _owns_all_it_claims(self) -> bool:
        log = self.cluster.served_log()
        if log is None or not self.serving or not self.core.epochs:
            return False
        index = self.actor._spec.index
        incarnation = self.actor._incarnation
        return all(
            log.owners.get(partition) == (partition, index, epoch, incarnation)
            for partition, epoch in self.core.epochs.items()
        )

    @override
    def arrived(self, request: NetworkMessage) -> None:
        coverage = self.cluster.coverage
        if request.method == "exchange":
            bundle = REQUESTS.decode(request.body)
            keys = [submit.key for submit in bundle.submits]
            if not self.serving:
                coverage.asked_early(keys)
                return
            if any(partition_of_key(key) not in self.core.epochs for key in keys):
                coverage.fire("wrong_shard")
            for cancel in bundle.cancels:
                txn = self.core._open.by_key.get(cancel.key)
                if txn is not None and txn.deciding is not None:
                    coverage.fire("cancel_while_deciding")
        elif request.method == "inquire" and not self.serving:
            coverage.asked_early(())
        elif request.method == "inquire":
            for inquiry in INQUIRIES.decode(request.body):
                if inquiry.epoch > self.core.epochs.get(partition_of(inquiry.transaction), 0):
                    coverage.fire("inquiry_above_epoch")

    def _receive_own(self, receive: Callable[[list[Reply]], None], replies: list[Reply]) -> None:
        if self.cluster.calm is not None and any(
            reply.status is not Status.ACK for reply in replies
        ):
            self.cluster.calm.disturbed = True
        receive(replies)

    def _check_punctual(self) -> None:
        """Check that the coordinator was woken on time, since a delay has no other symptom."""
        late_ms = self.now_ms - max(self._due_ms, self.continued_ms)
        if late_ms > 1:
            self.cluster.violation(Guarantee.EFFICIENT, f"a timer of {self} is {late_ms} ms late")
        due_ms = self.core.next_due_ms
        self._due_ms = (
            inf if due_ms is None else max(due_ms - self.actor._clock_base_ms, self.now_ms)
        )

    def _still_unknown(
        self, judge: Callable[[Inquiry, int], bool], inquiry: Inquiry, now_ms: int
    ) -> bool:
        """Report the shard's alarm about a row whose transaction is not in the log.

        An alarm below the watermark is not a violation, because a zombie may still hold a
        transaction that its successor has settled and the log has purged.
        """
        alarm = judge(inquiry, now_ms)
        if alarm and began_ms_of(inquiry.transaction) >= self.core.watermark_ms:
            self.cluster.violation(
                Guarantee.DECIDED, f"a service holds {inquiry.transaction}, which is not in the log"
            )
        return alarm

    def _check_records(self, records: Sequence[Record]) -> None:
        for record in records:
            if isinstance(record, Parked) and not record.is_wait:
                if record.code == ErrorCode.FAILOVER:
                    # A receipt has stopped the abort, and an operator's retry renews the deadline.
                    self._overdue.discard(record.transaction)
            elif (
                isinstance(record, Decided)
                and record.decision is Decision.COMMIT
                and record.transaction in self._overdue
                and record.transaction not in self.cluster.with_pivots
                # A database that commits last may have decided in time.
                and record.transaction not in self.core.in_doubt.flows
            ):
                self.cluster.violation(
                    Guarantee.LIVE,
                    f"{record.transaction} was undecided after its deadline, and is committed",
                )
