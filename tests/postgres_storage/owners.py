"""Owners of a log and of a service store, whose write transactions can be counted later."""

from __future__ import annotations

import itertools
from contextlib import ExitStack, closing
from typing import cast

from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.engines import place_at
from raytx.storage.postgres.days import DAY_MS
from raytx.storage.postgres.place import PostgresPlace
from raytx.storage.postgres.reader_pool import borrowed
from raytx.storage.tables import ServiceChanges
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.records import Begun, Decided, Decision

NOW = 1_700_000_000_000
PARTITION = 7
_NUMBERS = itertools.count(1)


class Log:
    """A log owner that begins and decides one transaction per write."""

    def __init__(self, place):
        self.tables = place.open_log("run")
        self.store = LogStore(self.tables, "run", 7 * DAY_MS)
        self.shard = f"shard-{next(_NUMBERS)}"
        (self.epoch,) = self.store.take(
            TakeRequest(
                schema=1,
                shard=0,
                incarnation=self.shard,
                partitions=[PARTITION],
                pid=1,
                deployment_run="run",
            ),
            NOW,
        ).epochs

    def write(self, day=0, payload=b"input"):
        number = next(_NUMBERS)
        txn = make_id(NOW + day * DAY_MS, PARTITION, self.epoch, number)
        records = [
            EpochRecord(
                self.epoch,
                Begun(
                    txn,
                    txn,
                    bytes(16),
                    "order",
                    version=1,
                    input=payload,
                    began_ms=NOW,
                    deadline_ms=NOW + 1,
                    duration_ms=1,
                    business_key="",
                ),
            ),
            EpochRecord(self.epoch, Decided(txn, Decision.COMMIT, NOW, code="")),
        ]
        self.store.append(
            [
                AppendRequest(
                    schema=1, shard=0, incarnation=self.shard, sequence=number, records=records
                )
            ],
            NOW,
        )
        return txn

    @staticmethod
    def stored(stores):
        found = [txn for (txn,) in stores.rows("SELECT txn FROM records ORDER BY sequence")]
        assert found[::2] == found[1::2]
        return found[::2]


class Service:
    """A service owner; each write adds one ledger row and stores its id in the state."""

    def __init__(self, place):
        self.tables = place.open_service("stock", "run")

    def write(self, day=0, payload=b"input"):
        number = next(_NUMBERS)
        txn = make_id(NOW + day * DAY_MS, PARTITION, 1, number)
        row = (txn, "step", "reserve", 0, b"", payload, b"", "", "", number, NOW, 0, 0)
        self.tables.begin()
        self.tables.write(ServiceChanges(new=[row], values=[("last", txn.encode(), 0)]))
        self.tables.commit()
        return txn

    @staticmethod
    def stored(stores):
        found = [txn for (txn,) in stores.rows("SELECT txn FROM s1_stock_ledger ORDER BY attempts")]
        assert [
            one.decode() for (one,) in stores.rows("SELECT value FROM s1_stock_state")
        ] == found[-1:]
        return found


class Stores(ExitStack):
    """A new deployment; its owners are closed at the end of a `with` block."""

    def __init__(self, url):
        super().__init__()
        self.place = cast(PostgresPlace, place_at(url))
        self.place.create_stores(["stock"])

    def open(self, kind, place=None):
        owner = kind(place or self.place)
        self.enter_context(closing(owner.tables))
        return owner

    def rows(self, query):
        with borrowed(self.place.url) as connection:
            return connection.rows(query)

    def losses(self):
        return [(one.turns, one.decisions, one.is_counted) for one in self.place.losses()]
