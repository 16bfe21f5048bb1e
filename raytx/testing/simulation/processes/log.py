"""The process of the transaction log: the production actor, and a record of its decisions."""

# ruff: noqa: SLF001 - observers read the actor's state

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from zlib import crc32

from raytx.definitions.kept_keys import shortest_keys_kept_ms
from raytx.orchestrator.transaction_log.actor import (
    PURGE_LIMIT,
    LogProcess,
    LogSpec,
    TransactionLog,
)
from raytx.orchestrator.transaction_log.needed_transactions import Needed
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.log_lookups import LogLookups
from raytx.storage.memory.log_tables import LogContents
from raytx.storage.place import Loss
from raytx.storage.tables import StoreFullError
from raytx.testing.simulation.decoders import APPEND, APPENDED
from raytx.testing.simulation.processes.process import (
    NetworkMessage,
    SimulatedCall,
    SimulatedProcess,
)
from raytx.wire.log_messages import AppendReply, AppendRequest
from raytx.wire.records import StoredTransaction
from raytx.wire.runs import of_start


class SimulatedLog(SimulatedProcess, LogProcess):
    """One process of the transaction log."""

    actor: TransactionLog
    # The store's contents after the last write transaction. The attribute is set once the process
    # serves.
    contents: LogContents

    def boot(self) -> None:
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

    def is_switching(self, _spec: LogSpec) -> bool:
        return False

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

    def with_late_rollbacks(self, _spec: LogSpec) -> Collection[str]:
        return self._with_late_rollbacks()

    def wrote(self) -> None:
        self.contents = self.cluster.stores.read_log(self._store.tables)
        self._note_decisions(self.contents.transactions.values())
        self.cluster.stores.log_wrote(self.contents.meta["last_record"])

    def arrived(self, _request: NetworkMessage) -> None:
        oldest_ms = self.wall_ms() - self.cluster.options.retention_ms
        if self.serving and self.contents.expired(oldest_ms):
            self.loop.run(self.actor._writer.call, self._purge)

    def answering(self, request: NetworkMessage, answer: bytes) -> str:
        if request.method == "append":
            self.appended(request.call, APPEND.decode(request.body), APPENDED.decode(answer))
        return "answer"

    def appended(self, _call: SimulatedCall, append: AppendRequest, reply: AppendReply) -> None:
        if reply.dropped:
            return
        # The reply may cover only the first records, if answering all of them would make it too
        # large.
        records = (item.record for item in append.records)
        answered = list(zip(records, reply.results, strict=False))
        for observe in self.cluster.on_stored:
            observe(answered)

    def _purge(self, store: LogStore) -> None:
        """Purge earlier than the actor would, because the protocol must not rely on a delay."""
        needed = Needed(self._with_late_rollbacks())
        with suppress(StoreFullError):
            # Purge twice. The first call makes the watermark durable, and the second deletes the
            # rows below the watermark.
            store.purge(self.wall_ms(), PURGE_LIMIT, needed)
            store.purge(self.wall_ms(), PURGE_LIMIT, needed)

    def _with_late_rollbacks(self) -> set[str]:
        stores = self.cluster.stores
        return {txn for name in self.cluster.app.by_service for txn in stores.late_rollbacks(name)}

    def _note_decisions(self, transactions: Iterable[StoredTransaction]) -> None:
        for stored in transactions:
            if stored.decided is not None:
                self.cluster.decided(stored.begun.transaction, stored.decided)
            if stored.ended_ms:
                self.cluster.ended[stored.begun.transaction] = stored
