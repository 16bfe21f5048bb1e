"""Shared by the tests of `options.py` in tests/unit and tests/system."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from raytx.actors.shop import app as shop
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.data_directory import DataDirectory
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.records import Begun, Decided, Decision, Parked

NOW = 1_741_435_200_000
# A key that looks like an id
UUID = "0af7651916cd43dd8448eb211c80319c"
# The first two ids are from the same millisecond.
IDS = [make_id(NOW + max(number - 1, 0), 7, 1, number) for number in range(6)]
KEYS = ["first", UUID, "Jörg-1", "01956abc", "again-1", "again-2"]
BUSINESS = ["order-1", "order-2", "Cafe\u0301", "order-4", "order-5", "order-5"]


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = DataDirectory(tmp_path_factory.mktemp("typed") / "data")
    directory.prepare()
    directory.create_stores(shop.by_service)
    records = [
        Begun(
            txn,
            key,
            fingerprint=b"",
            flow="place_order",
            version=1,
            input=b"\x80",
            began_ms=NOW,
            deadline_ms=NOW,
            duration_ms=1,
            business_key=business,
        )
        for txn, key, business in zip(IDS, KEYS, BUSINESS, strict=True)
    ]
    with closing(LogStore(SqliteLogTables(directory.log_path, "run"), "run", 10**12)) as store:
        store.take(
            TakeRequest(
                schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
            ),
            NOW,
        )
        decided = Decided(
            IDS[0], Decision.ABORT, NOW, "OUT_OF_STOCK", "none", "inventory", "reserve", attempts=1
        )
        records += [decided, Parked(IDS[0], "reserve", "STUCK", "it jams", NOW, "inventory")]
        store.append(
            [
                AppendRequest(
                    schema=1,
                    shard=0,
                    incarnation="first",
                    sequence=1,
                    records=[EpochRecord(1, one) for one in records],
                )
            ],
            NOW,
        )
    return directory.path


def run(*arguments: object, **environment: str):
    return CliRunner().invoke(
        build_cli("raytx.actors.shop:app"), [str(one) for one in arguments], env=environment
    )
