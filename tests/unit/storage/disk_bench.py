"""A log and a service on a simulated disk, with the checks that must hold for them afterwards."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import TYPE_CHECKING

from raytx.actors.runtime.steps.ledger import Retention, Row, RowState, finished, prepared
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.definitions.definition import encode_plain
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.sqlite.readers import SqliteServiceSnapshot
from raytx.storage.sqlite.schema import create_log, create_store
from raytx.storage.sqlite.tables import SqliteLogTables, SqliteServiceTables
from raytx.testing.disk.simulated_disk import SimulatedDisk
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, AppendResult, EpochRecord, TakeRequest
from raytx.wire.messages import Command, Kind
from raytx.wire.records import Record
from unit.orchestrator.transaction_log.log_bench import DAY, NOW

if TYPE_CHECKING:
    from raytx.testing.disk.simulated_disk import SimulatedDisk as Disk

LOG = Path("/data/log/log.sqlite")
VAULT = Path("/data/services/vault.sqlite")
RESERVED = 4 << 20


def new_disk() -> Disk:
    """A disk with a newly created log and service store."""
    disk = SimulatedDisk("template")
    create_log(LOG, disk.files)
    create_store(VAULT, "vault", disk.files)
    return disk


TEMPLATE = new_disk()


def open_log(disk: Disk, retention_ms: int = 7 * DAY, reserved: int = RESERVED) -> LogStore:
    return LogStore(
        SqliteLogTables(LOG, "run", files=disk.files, reserved_bytes=reserved),
        "run",
        retention_ms,
        clock=itertools.count(0, DAY).__next__,
    )


def open_store(disk: Disk, reserved: int = RESERVED) -> Store:
    return Store(
        SqliteServiceTables(VAULT, "vault", "run", files=disk.files, reserved_bytes=reserved)
    )


def read_store(disk: Disk) -> StoreReader:
    return StoreReader(SqliteServiceSnapshot(VAULT, files=disk.files))


class Shard:
    """A shard that appends to the log."""

    def __init__(self, store: LogStore, incarnation: str = "first") -> None:
        self.store = store
        self.incarnation = incarnation
        self.sequence = 0
        self.counter = 0
        self.epoch = store.take(
            TakeRequest(
                schema=1,
                shard=0,
                incarnation=incarnation,
                partitions=[7],
                pid=1,
                deployment_run="run",
            ),
            NOW,
        ).epochs[0]

    def id(self) -> str:
        self.counter += 1
        return make_id(NOW + self.counter, 7, self.epoch, self.counter)

    def request(self, *records: Record) -> AppendRequest:
        self.sequence += 1
        return AppendRequest(
            schema=1,
            shard=0,
            incarnation=self.incarnation,
            sequence=self.sequence,
            records=[EpochRecord(self.epoch, record) for record in records],
        )

    def append(self, *records: Record, now_ms: int = NOW) -> list[AppendResult]:
        (reply,) = self.store.append([self.request(*records)], now_ms)
        return reply.results


def command(number: int, kind: Kind = Kind.PREPARE) -> Command:
    return Command(
        make_id(NOW + number, 7, 1, number),
        "pay",
        kind,
        attempt=1,
        epoch=1,
        operation="hold",
        request=encode_plain({"n": number}),
    )


def held(number: int) -> Row:
    return prepared(command(number), encode_plain({"ok": True}), 5)


def ended(number: int) -> Row:
    return finished(held(number), command(number, Kind.COMMIT), 9)


def put(store: Store, rows: list[Row], values: dict[str, bytes | None] | None = None) -> None:
    """Run a round of messages."""
    store.begin()
    store.retain(Retention())
    by_key = {(row.transaction, row.step): row for row in rows}
    store.write(by_key, store.load(by_key), values or {}, {7: len(rows)})
    store.commit(by_key, values or {})


def states(store: Store, numbers: range) -> dict[int, RowState]:
    """The ledger rows of these transactions."""
    keys = {(command(number).transaction, "pay"): number for number in numbers}
    return {keys[key]: row.state for key, row in store.load(keys).items()}
