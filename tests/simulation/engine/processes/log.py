"""Checks the fences and syncs of the log's process, and lets it erase and be restored."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from typing import TypeVar, override

import msgspec

from raytx.orchestrator.transaction_log.actor import LogSpec
from raytx.orchestrator.transaction_log.needed_transactions import Needed
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.tables import Owner
from raytx.testing.simulation.decoders import APPEND
from raytx.testing.simulation.layers import layer
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.log import SimulatedLog
from raytx.testing.simulation.processes.process import NetworkMessage, SimulatedCall
from raytx.wire.erasure import ForgetRequest
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import AppendReply, AppendRequest, AppendStatus, TakeRequest
from raytx.wire.messages import Kind
from raytx.wire.records import Begun, StoredTransaction
from simulation.engine.layered import SimulatedCluster
from simulation.engine.observers.failure_coverage import SLOW_MS
from simulation.engine.place import SimulatedPlace

T = TypeVar("T")

_NO_OWNER = Owner(-1, epoch=0, incarnation="")
_TAKE = msgspec.msgpack.Decoder(TakeRequest)


@layer
class CheckedLog(SimulatedLog):
    cluster: SimulatedCluster

    # The last record of `contents`.
    _position = 0

    @override
    def boot(self) -> None:
        # For each append, the records whose epoch was already superseded when it first arrived.
        self._superseded: dict[SimulatedCall, list[bool]] = {}
        # The runs that a reload has replaced, whose records this log must not store.
        self.sealed_runs = set(self.cluster.replaced_runs)
        super().boot()
        self.actor._start_erasing = partial(self._start_erasing, self.actor._start_erasing)

    @override
    def is_switching(self, _spec: LogSpec) -> bool:
        return self.cluster.switching_run == self.cluster.run

    @override
    def open_log(self, spec: LogSpec, retention_ms: int) -> LogStore:
        cluster = self.cluster
        super().open_log(spec, retention_ms)
        self._store.forget = partial(self._forget, self._store.forget)
        if cluster.stores.notes:
            # A mark outside the data would be shared with every other schedule on this machine.
            self._read_backup_note(SimulatedPlace(cluster.stores), self._store)
            self.wrote()
        return self._store

    @override
    def wrote(self) -> None:
        super().wrote()
        self._position = self.contents.meta["last_record"]

    @override
    def arrived(self, request: NetworkMessage) -> None:
        if request.method == "append" and request.call not in self._superseded:
            self._superseded[request.call] = [
                self.serving
                and item.epoch < self.owner(partition_of(item.record.transaction)).epoch
                for item in APPEND.decode(request.body).records
            ]
        if not self.serving:
            return
        if request.method == "take":
            self.cluster.coverage.taking(_TAKE.decode(request.body), self.contents, self.owner)
        super().arrived(request)

    @override
    def appended(self, call: SimulatedCall, append: AppendRequest, reply: AppendReply) -> None:
        cluster = self.cluster
        cluster.coverage.appended(append, reply, from_zombie=cluster.is_zombie(append.incarnation))
        if reply.dropped:
            return
        cluster.retentions.setdefault(reply.watermark_ms, reply.exempt)
        self._check_fence(call, reply)
        super().appended(call, append, reply)
        if cluster.calm is not None:
            records = [item.record for item in append.records]
            answered = list(zip(records, reply.results, strict=False))
            held = [record for record, got in answered if got.status is AppendStatus.BETWEEN_WAITS]
            cluster.calm.unanswered([*held, *records[len(answered) :]])
            cluster.calm.not_begun(
                record.transaction
                for record, got in answered
                if isinstance(record, Begun) and got.status is not AppendStatus.STORED
            )

    @override
    def _note_decisions(self, transactions: Iterable[StoredTransaction]) -> None:
        transactions = list(transactions)
        for stored in transactions:
            txn = stored.begun.transaction
            if stored.decided is not None:
                self.cluster.undecided_at.setdefault(txn, self._position)
            if stored.ended_ms and txn not in self.cluster.ended and not stored.resolved:
                self._check_durable(txn)
        super()._note_decisions(transactions)

    def owner(self, partition: int) -> Owner:
        """Return the owner of a partition. The shard is -1 if the partition has no owner."""
        return self._store.owner(partition) or _NO_OWNER

    @override
    def commit_ms(self) -> int:
        delay_ms = super().commit_ms()
        if delay_ms >= SLOW_MS:
            self.cluster.coverage.fire("slow_log")
        return delay_ms

    @override
    def dying(self, when: str) -> None:
        cluster = self.cluster
        appending = self.serving and any(
            call.method == "append"
            for process in cluster.processes.values()
            for call in process.calls
        )
        cluster.coverage.log_dying(cluster.stores.log_journal, when, appending=appending)

    def _check_fence(self, call: SimulatedCall, reply: AppendReply) -> None:
        is_sealed = call.caller.run in self.sealed_runs
        if is_sealed and any(result.status is AppendStatus.STORED for result in reply.results):
            text = f"the log accepts a record of {call.caller} after a reload's last check"
            self.cluster.violation(Guarantee.FENCED, text)
        for superseded, result in zip(self._superseded[call], reply.results, strict=False):
            if superseded and result.status is not AppendStatus.FENCED:
                self.cluster.violation(
                    Guarantee.FENCED,
                    f"the log accepts a record of {call.caller} with a superseded epoch",
                )

    def _start_erasing(self, start: Callable[[], None]) -> None:
        """Name the services, because a simulated deployment has no manifest."""
        start()
        eraser = self.actor._eraser
        assert eraser is not None
        eraser._services = partial(dict.fromkeys, self.cluster.app.by_service, True)

    def _forget(
        self, forget: Callable[..., T], request: ForgetRequest, needed: Needed, now_ms: int
    ) -> T:
        """Copy the content of the ended transactions before it is erased."""
        stores = self.cluster.stores
        kept = self.cluster.erasures
        new = (self.cluster.ended.keys() & request.transactions) - kept.rows.keys()
        for name in self.cluster.app.by_service:
            with closing(stores.read_service(name)) as reader:
                for txn in new:
                    kept.rows.setdefault(txn, []).extend(reader.rows(txn))
        return forget(request, needed, now_ms)

    def _check_durable(self, transaction: str) -> None:
        """Check that an ended transaction has synced rows; audits, erasure and purges need them."""
        cluster = self.cluster
        for (service, step), kind in cluster.applied.get(transaction, {}).items():
            if kind is Kind.COMMIT and cluster.stores.lacks_synced_row(service, transaction, step):
                text = f"{transaction} has ended, but {service} has no synced row for {step}"
                # Report from the loop, because a writer's job would swallow the violation.
                self.loop.call_soon(cluster.violation, Guarantee.KEPT, text)
