"""The process of the transaction log: the production actor, and a record of its decisions."""

# ruff: noqa: SLF001 - observers read the actor's state

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from typing import TypeVar
from zlib import crc32

import msgspec

from raytx.orchestrator.definitions.kept_keys import shortest_keys_kept_ms
from raytx.orchestrator.storage.log_lookups import LogLookups
from raytx.orchestrator.storage.memory.log_tables import LogContents
from raytx.orchestrator.storage.place import Loss
from raytx.orchestrator.storage.tables import Owner, StoreFullError
from raytx.orchestrator.transaction_log.actor import (
    PURGE_LIMIT,
    LogProcess,
    LogSpec,
    TransactionLog,
)
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.orchestrator.wire.erasure import ForgetRequest
from raytx.orchestrator.wire.ids import partition_of
from raytx.orchestrator.wire.log_messages import AppendReply, AppendStatus, TakeRequest
from raytx.orchestrator.wire.messages import Kind
from raytx.orchestrator.wire.records import Begun, StoredTransaction
from raytx.orchestrator.wire.runs import of_start
from raytx.testing.simulation.observers.calm_phase import APPEND, APPENDED
from raytx.testing.simulation.observers.failure_coverage import SLOW_MS
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.process import (
    NetworkMessage,
    SimulatedCall,
    SimulatedProcess,
)
from raytx.testing.simulation.stores.place import SimulatedPlace

T = TypeVar("T")

_NO_OWNER = Owner(-1, epoch=0, incarnation="")
_TAKE = msgspec.msgpack.Decoder(TakeRequest)


class SimulatedLog(SimulatedProcess, LogProcess):
    """One process of the transaction log."""

    actor: TransactionLog
    # The store's contents after the last write transaction. The attribute is set once the process
    # serves.
    contents: LogContents
    # The last record of `contents`.
    _position = 0

    def boot(self) -> None:
        # For each append, the records whose epoch was already superseded when it first arrived.
        self._superseded: dict[SimulatedCall, list[bool]] = {}
        # The runs that a reload has replaced, whose records this log must not store.
        self.sealed_runs = set(self.cluster.replaced_runs)
        self.actor = TransactionLog(
            LogSpec(
                data_dir="",
                deployment="",
                run=of_start(self.run),
                settings=self.settings(),
                keys_kept_ms=shortest_keys_kept_ms(self.cluster.app.services),
            ),
            self,
        )
        self.actor._start_erasing = partial(self._start_erasing, self.actor._start_erasing)  # type: ignore[method-assign]

    def is_switching(self, _spec: LogSpec) -> bool:
        return self.cluster.switching_run == self.cluster.run

    def open_log(self, spec: LogSpec, _retention_ms: int) -> LogStore:
        cluster = self.cluster
        cluster.stores.check_room(self.role)
        tables = cluster.stores.open_log()
        cluster.log_epoch = tables.epoch
        branch = f"{crc32(f'{cluster.run} {self.name}'.encode()):08x}"
        run = self.current_run("", spec.run) or spec.run
        # Treat a clock jump as elapsed time, so that more data expires during a schedule.
        self._store = LogStore(
            tables, run, cluster.options.retention_ms, clock=self.wall_ms, branch=branch
        )
        self._store.forget = partial(self._forget, self._store.forget)  # type: ignore[method-assign]
        if cluster.stores.notes:
            self._note_restores(SimulatedPlace(cluster.stores), self._store)
        self.wrote()
        return self._store

    @property
    def owns_store(self) -> bool:
        return self.cluster.log_epoch == self._store.tables.epoch

    def read_log(self, _spec: LogSpec) -> LogLookups:
        cluster = self.cluster
        tables = self._store.tables
        if self.owns_store:
            return cluster.stores.log_lookups(tables)
        # Note the stored decisions first, because the reply may include decisions of a successor
        # that died before reporting them.
        self._note_decisions(cluster.stores.read_log().transactions.values())
        return cluster.stores.log_lookups(None)

    def losses(self, _spec: LogSpec) -> list[Loss]:
        """A simulation has no failovers."""
        return []

    def owner(self, partition: int) -> Owner:
        """Return the owner of a partition. The shard is -1 if the partition has no owner."""
        return self._store.owner(partition) or _NO_OWNER

    def commit_ms(self) -> int:
        delay_ms = super().commit_ms()
        if delay_ms >= SLOW_MS:
            self.cluster.coverage.fire("slow_log")
        return delay_ms

    def wrote(self) -> None:
        self.contents = self.cluster.stores.read_log(self._store.tables)
        self._note_decisions(self.contents.transactions.values())
        self._position = self.contents.meta["last_record"]
        self.cluster.stores.log_wrote(self._position)

    def dying(self, when: str) -> None:
        cluster = self.cluster
        appending = self.serving and any(
            call.method == "append"
            for process in cluster.processes.values()
            for call in process.calls
        )
        cluster.coverage.log_dying(cluster.stores.log_journal, when, appending=appending)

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
        if self.contents.expired(self.wall_ms() - self.cluster.options.retention_ms):
            self.loop.run(self.actor._writer.call, self._purge)

    def answering(self, request: NetworkMessage, answer: bytes) -> str:
        if request.method == "append":
            append = APPEND.decode(request.body)
            reply = APPENDED.decode(answer)
            from_zombie = self.cluster.is_zombie(append.incarnation)
            self.cluster.coverage.appended(append, reply, from_zombie=from_zombie)
            if not reply.dropped:
                self.cluster.retentions.setdefault(reply.watermark_ms, reply.exempt)
                self._check_fence(request.call, reply)
                # The reply may cover only the first records, if answering all of them would make it
                # too large.
                records = [item.record for item in append.records]
                answered = list(zip(records, reply.results, strict=False))
                for observe in self.cluster.on_stored:
                    observe(answered)
                if self.cluster.calm is not None:
                    held = [
                        record
                        for record, got in answered
                        if got.status is AppendStatus.BETWEEN_WAITS
                    ]
                    self.cluster.calm.unanswered([*held, *records[len(answered) :]])
                    self.cluster.calm.not_begun(
                        record.transaction
                        for record, got in answered
                        if isinstance(record, Begun) and got.status is not AppendStatus.STORED
                    )
        return "answer"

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
        eraser._services = partial(dict.fromkeys, self.cluster.app.by_service, True)  # type: ignore[assignment]

    def _forget(self, forget: Callable[..., T], request: ForgetRequest, now_ms: int) -> T:
        """Copy the content of the ended transactions before it is erased."""
        stores = self.cluster.stores
        kept = self.cluster.erasures
        new = (self.cluster.ended.keys() & request.transactions) - kept.rows.keys()
        for name in self.cluster.app.by_service:
            with closing(stores.read_service(name)) as reader:
                for txn in new:
                    kept.rows.setdefault(txn, []).extend(reader.rows(txn))
        return forget(request, now_ms)

    def _purge(self, store: LogStore) -> None:
        """Purge earlier than the actor would, because the protocol must not rely on a delay."""
        with suppress(StoreFullError):
            # Purge twice. The first call makes the watermark durable, and the second deletes the
            # rows below the watermark.
            store.purge(self.wall_ms(), PURGE_LIMIT)
            store.purge(self.wall_ms(), PURGE_LIMIT)

    def _note_decisions(self, transactions: Iterable[StoredTransaction]) -> None:
        for stored in transactions:
            if stored.decided is not None:
                self.cluster.undecided_at.setdefault(stored.begun.transaction, self._position)
                self.cluster.decided(stored.begun.transaction, stored.decided)
            if stored.ended_ms:
                if stored.begun.transaction not in self.cluster.ended and not stored.resolved:
                    self._check_durable(stored.begun.transaction)
                self.cluster.ended[stored.begun.transaction] = stored

    def _check_durable(self, transaction: str) -> None:
        """Check that an ended transaction has synced rows; audits, erasure and purges need them."""
        cluster = self.cluster
        for (service, step), kind in cluster.applied.get(transaction, {}).items():
            if kind is Kind.COMMIT and cluster.stores.lacks_synced_row(service, transaction, step):
                text = f"{transaction} has ended, but {service} has no synced row for {step}"
                # Report from the loop, because a writer's job would swallow the violation.
                self.loop.call_soon(cluster.violation, Guarantee.KEPT, text)
