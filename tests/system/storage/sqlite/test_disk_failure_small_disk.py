"""The real stores on a real file system that fills up under load and is then freed."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from raytx.actors.runtime.rounds.round_runner import RoundRunner, run_round
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.stored_state.store import Store
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.storage.sqlite.schema import create_log, create_store
from raytx.storage.sqlite.tables import SqliteLogTables, SqliteServiceTables
from raytx.wire.messages import Kind, Status
from raytx.wire.records import Ended
from system.storage.sqlite.small_disk import fill, mount
from unit.actors.vault import Vault
from unit.orchestrator.transaction_log.log_bench import COMMIT, DAY, NOW, begun, decided, statuses
from unit.storage.disk_bench import Shard
from unit.storage.vault_commands import ACK, FULL, hold

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

RESERVED = 4 << 20
LATER = NOW + 5_000


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    with mount(tmp_path / "disk", 24) as where:
        yield where


def test_the_log_refuses_new_work_on_a_full_disk_and_resumes_later(disk: Path) -> None:
    path = disk / "log.sqlite"
    create_log(path)
    shard = Shard(LogStore(SqliteLogTables(path, "run", reserved_bytes=RESERVED), "run", 7 * DAY))
    txns = [shard.id() for _ in range(400)]
    for txn in txns:
        assert statuses(shard.append(begun(txn, f"key {txn}"))) == ["STORED"]
    fill(disk)
    refused = 0
    for number, txn in enumerate(txns):
        refused += statuses(shard.append(begun(shard.id(), f"new {number}"))) == ["FULL"]
        assert statuses(shard.append(decided(txn, COMMIT))) == ["STORED"]
        assert statuses(shard.append(Ended(txn, NOW))) == ["STORED"]
    assert refused > 350
    (disk / "filler").unlink()
    assert statuses(shard.append(begun(shard.id(), "later"), now_ms=LATER)) == ["STORED"]
    shard.store.close()
    reader = LogReader(SqliteLogSnapshot(path))
    assert reader.verify() == []
    assert reader.counts()["committed"] == len(txns)
    reader.close()


def test_a_successor_opens_the_log_on_the_full_disk(disk: Path) -> None:
    path = disk / "log.sqlite"
    create_log(path)
    shard = Shard(LogStore(SqliteLogTables(path, "run", reserved_bytes=RESERVED), "run", 7 * DAY))
    txns = [shard.id() for _ in range(100)]
    shard.append(*(begun(txn, f"key {txn}") for txn in txns))
    shard.store.close()
    fill(disk)
    with pytest.raises(OSError, match="No space"):
        # The last holder has emptied the lock file, so the new record needs room.
        LogStore(SqliteLogTables(path, "run", reserved_bytes=RESERVED), "run", 7 * DAY)


def test_a_service_refuses_new_work_on_a_full_disk_and_resumes_later(disk: Path) -> None:
    path = disk / "vault.sqlite"
    create_store(path, "vault")
    store = Store(SqliteServiceTables(path, "vault", "run", reserved_bytes=RESERVED))
    runner = RoundRunner("vault", Vault().bound, store)

    def run(*works: object, now_ms: int = NOW) -> list[tuple[Status, str]]:
        outcomes = run_round(runner, store, works, Retention(), now_ms)  # type: ignore[arg-type]
        return [
            (outcome.reply.status, outcome.reply.code)
            for outcome in outcomes
            if outcome.reply is not None
        ]

    for number in range(400):
        assert run(hold(number)) == [(Status.YES, "")]
    fill(disk)
    refused = 0
    for number in range(400):
        refused += run(hold(number + 1_000)) == [FULL]
        kind = Kind.COMMIT if number % 2 else Kind.ROLLBACK
        assert run(hold(number, kind), hold(number + 1_000, Kind.ROLLBACK)) == [ACK, ACK]
    assert refused > 350
    (disk / "filler").unlink()
    assert run(hold(5_000), now_ms=LATER) == [(Status.YES, "")]
    store.close()
