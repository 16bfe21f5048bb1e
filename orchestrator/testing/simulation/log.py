"""The simulated transaction log: requests that arrive during a commit join the next one."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from raytx.orchestrator.core.records import AppendRequest, TakeRequest, encode
from raytx.orchestrator.storage.memory.log_tables import LogContents
from raytx.orchestrator.storage.tables import Owner, StoreFullError
from raytx.orchestrator.testing.simulation.process import Message, SimulatedProcess
from raytx.orchestrator.transaction_log.store import LogStore

if TYPE_CHECKING:
    from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster

PURGE_MAX = 100
_NO_OWNER = Owner(-1, 0, "")
_APPEND = msgspec.msgpack.Decoder(AppendRequest)
_TAKE = msgspec.msgpack.Decoder(TakeRequest)


class SimulatedLog(SimulatedProcess):
    """One process of the transaction log, around the production `LogStore`.

    Attributes:
        contents: of its store after its last turn, once it is ready.
    """

    contents: LogContents

    def __init__(self, cluster: SimulatedCluster, role: str, number: int) -> None:
        super().__init__(cluster, role, number)
        self.ready = False
        self._waiting: list[Message] = []
        self._busy = False

    def boot(self) -> None:
        """Open the file; its contents are durable from then on."""
        if self.cluster.stores.cannot_write(self.role):
            self.after(300, self.boot)
            return
        cluster, tables = self.cluster, self.cluster.stores.open_log()
        # A jump of the clock counts as time that has passed, so that more expires in a schedule.
        self._log = LogStore(
            tables, cluster.run, cluster.options.retention_ms, clock=lambda: cluster.wall_ms
        )
        cluster.log_epoch = tables.epoch
        self._read_contents()
        for txn, entry in self.contents.transactions.items():
            if entry.decided is not None:
                self.cluster.decided(txn, entry.decided)
        self.ready = True
        self._schedule_commit()

    def owner(self, partition: int) -> Owner:
        """Return the owner of a partition; shard -1 where it has none."""
        return self._log.owner(partition) or _NO_OWNER

    def on_append(self, message: Message) -> None:
        """Handle an `AppendRequest`."""
        self._waiting.append(message)
        self._schedule_commit()

    def on_take(self, message: Message) -> None:
        """Handle a `TakeRequest`."""
        self._waiting.append(message)
        self._schedule_commit()

    def on_load(self, message: Message) -> None:
        """Return a transaction by (key, id)."""
        # Like a reader of the file, it sees what a successor has written by now.
        if self.ready:
            key, transaction = message.body
            superseded = self.cluster.log_epoch != self._log.tables.epoch
            log = self.cluster.stores.read_log() if superseded else self.contents
            self.answer(
                message, log.transactions.get(transaction) if transaction else log.by_key(key)
            )

    def on_pause(self, message: Message) -> None:
        """Handle an `Act` that pauses or resumes."""
        if self.ready and not self.cluster.stores.cannot_write(self.role):
            self._log.pause(message.body, self.cluster.wall_ms)
            self.answer(message, None)

    def on_pauses(self, message: Message) -> None:
        """Return what is paused."""
        if self.ready:
            self.answer(message, self._log.pauses)

    def on_owner(self, message: Message) -> None:
        """Return the owner of a partition."""
        if self.ready:
            self.answer(message, self.owner(message.body))

    def _schedule_commit(self) -> None:
        if self.ready and not self._busy and self._waiting:
            self._busy = True
            delay_ms = self.cluster.commit_ms(self.role)
            self.cluster.coverage.committing(delay_ms)
            self.after(delay_ms, self._commit)

    def _commit(self) -> None:
        if self.cluster.stores.cannot_write(self.role):
            self.after(100, self._commit)
            return
        self._purge()
        waiting, self._waiting = self._waiting, []
        for message in [m for m in waiting if m.method == "take"]:
            request = _TAKE.decode(message.body)
            self.cluster.coverage.taking(request, self)
            reply = self._log.take(request, self.cluster.wall_ms)
            self._read_contents()
            self.answer(message, encode(reply))
        self._append([m for m in waiting if m.method == "append"])
        self._busy = False
        self._schedule_commit()

    def _append(self, messages: list[Message]) -> None:
        if not messages:
            return
        requests = [_APPEND.decode(message.body) for message in messages]
        try:
            replies = self._log.append(requests, self.cluster.wall_ms)
        except StoreFullError:
            # The callers repeat their requests.
            return
        self._read_contents()
        for request in requests:
            for record in [item.record for item in request.records]:
                stored = self.contents.transactions.get(record.transaction)
                if stored is not None and stored.decided is not None:
                    self.cluster.decided(record.transaction, stored.decided)
        for message, request, reply in zip(messages, requests, replies, strict=True):
            self.cluster.coverage.appended(request, reply)
            if not reply.dropped:
                records = [item.record for item in request.records]
                self.cluster.operator.stored(zip(records, reply.results, strict=True))
            self.answer(message, encode(reply))

    def _purge(self) -> None:
        """Purge as soon as something has expired: the protocol must not rely on a delay."""
        now_ms = self.cluster.wall_ms
        if self.contents.expired(now_ms - self.cluster.options.retention_ms):
            with suppress(StoreFullError):
                # The first turn makes the watermark durable by which the second one deletes.
                self._log.purge(now_ms, PURGE_MAX)
                self._log.purge(now_ms, PURGE_MAX)
            self._read_contents()

    def _read_contents(self) -> None:
        self.contents = self.cluster.stores.read_log(self._log.tables)
