"""On a full disk, no transaction begins, and open ones finish using the reserved space."""

from __future__ import annotations

import errno
import sqlite3

import msgspec
import pytest

from raytx.actors.runtime.rounds.round_runner import RoundRunner, run_round
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.storage.sqlite.disk_failure import REFILL_EVERY_MS, is_full
from raytx.storage.tables import StoreError, StoreFullError
from raytx.testing.disk.simulated_disk import SimulatedDisk
from raytx.wire.messages import Kind, Status
from raytx.wire.records import CancelledKey, Ended
from unit.actors.vault import Vault
from unit.orchestrator.transaction_log.log_bench import COMMIT, NOW, begun, decided, sole, statuses
from unit.storage.disk_bench import (
    LOG,
    RESERVED,
    TEMPLATE,
    Shard,
    command,
    open_log,
    open_store,
    read_store,
)
from unit.storage.vault_commands import ACK, FULL, hold

BIG = b"x" * 20_000


def full_log(begin: int = 20) -> tuple[SimulatedDisk, Shard, list[str]]:
    """A log with open transactions whose disk has just become full."""
    disk = TEMPLATE.fork(1)
    shard = Shard(open_log(disk))
    txns = [shard.id() for _ in range(begin)]
    shard.append(*(begun(txn, f"k{number}") for number, txn in enumerate(txns)))
    disk.capacity = disk.used
    return disk, shard, txns


def fill(disk: SimulatedDisk, shard: Shard) -> None:
    """Begin transactions until one is refused."""
    for number in range(1_000):
        if statuses(shard.append(begun(shard.id(), f"filler{number}"))) == ["FULL"]:
            return
    pytest.fail("the disk never filled")


def test_new_transactions_are_refused_and_open_ones_finish(occurred) -> None:
    disk, shard, txns = full_log()
    fill(disk, shard)
    for txn in txns:
        assert statuses(shard.append(decided(txn, COMMIT), Ended(txn, NOW))) == ["STORED", "STORED"]
        assert statuses(shard.append(begun(shard.id(), f"new {txn}"))) == ["FULL"]
        assert statuses(shard.append(CancelledKey(shard.id(), f"new {txn}", NOW))) == ["FULL"]
    assert disk.crashes["disk_full"] >= 1
    occurred("full_disk")


def test_a_group_commit_is_split_when_the_disk_fills_up_halfway(occurred) -> None:
    _, shard, txns = full_log()
    new = [begun(shard.id(), f"new{number}", BIG) for number in range(100)]
    results = statuses(shard.append(decided(txns[0], COMMIT), *new, decided(txns[1], COMMIT)))
    assert results == ["STORED", *["FULL"] * 100, "STORED"]
    assert shard.store.open_count == len(txns)
    occurred("partial_group_commit")


def test_a_submit_with_a_known_key_is_still_answered() -> None:
    disk, shard, txns = full_log()
    fill(disk, shard)
    again = shard.append(begun(txns[3], "k3"), begun(shard.id(), "k3"))
    assert statuses(again) == ["STORED", "BOUND"]


def test_work_resumes_and_the_space_is_reserved_again(occurred) -> None:
    disk, shard, _ = full_log()
    fill(disk, shard)
    disk.capacity = None
    assert statuses(shard.append(begun(shard.id(), "soon"), now_ms=NOW)) == ["FULL"]
    later = NOW + 2 * REFILL_EVERY_MS
    assert statuses(shard.append(begun(shard.id(), "later"), now_ms=later)) == ["STORED"]
    reserved = disk.find(f"{LOG}.ballast")
    assert reserved is not None
    assert reserved.size == RESERVED
    occurred("full_disk")


def test_the_first_order_after_a_quiet_time_finds_the_room() -> None:
    disk, shard, _ = full_log()
    new = [begun(shard.id(), f"new{number}", BIG) for number in range(100)]
    assert "FULL" in statuses(shard.append(*new))
    disk.capacity = None
    later = NOW + 8 * REFILL_EVERY_MS
    assert statuses(shard.append(begun(shard.id(), "later"), now_ms=later)) == ["STORED"]


def test_work_resumes_only_when_all_space_can_be_reserved() -> None:
    disk, shard, txns = full_log()
    fill(disk, shard)
    disk.capacity = disk.used + RESERVED // 2
    for second in range(1, 5):
        assert statuses(shard.append(begun(shard.id(), "k"), now_ms=NOW + second * 2_000)) == [
            "FULL"
        ]
        assert statuses(
            shard.append(decided(txns[second], COMMIT), now_ms=NOW + second * 2_000)
        ) == ["STORED"]


def test_a_refused_record_stays_refused_when_the_append_is_retried() -> None:
    """Its sender has already told the caller that nothing was begun."""
    disk, shard, _ = full_log()
    fill(disk, shard)
    request = shard.request(begun(shard.id(), "once"))
    assert statuses(sole(shard.store.append([request], NOW)).results) == ["FULL"]
    disk.capacity = None
    for later_ms in (1, 2_000, 4_000):
        assert sole(shard.store.append([request], NOW + later_ms)).dropped
    assert statuses(shard.append(begun(shard.id(), "once"), now_ms=NOW + 4_000)) == ["STORED"]


def test_without_reserved_space_the_append_fails_and_memory_stays_consistent() -> None:
    disk, shard, txns = full_log(begin=3_000)
    fill(disk, shard)
    disk.capacity = disk.used
    before = shard.store.last_record

    def decide_all() -> None:
        for txn in txns:
            shard.append(decided(txn, COMMIT, "x" * 5_000))

    with pytest.raises(StoreFullError) as caught:
        decide_all()
    assert is_full(caught.value.__cause__)
    stored = shard.store.last_record - before
    assert 0 < stored < len(txns)
    disk.capacity = None
    assert statuses(shard.append(decided(txns[stored], COMMIT))) == ["STORED"]


def test_a_full_log_can_be_opened_and_its_transactions_finished() -> None:
    disk, shard, txns = full_log()
    fill(disk, shard)
    disk.process_kill(LOG)
    successor = Shard(open_log(disk), "second")
    assert successor.epoch == 2
    assert statuses(successor.append(begun(successor.id(), "new"))) == ["FULL"]
    assert statuses(successor.append(decided(txns[0], COMMIT))) == ["STORED"]
    assert successor.store.register_store("vault", "u", 1) == ""


def test_partitions_are_taken_using_the_reserved_space() -> None:
    disk, shard, _ = full_log(begin=300)
    disk.capacity = disk.used
    successor = Shard(shard.store, "second")
    assert successor.epoch == 2
    assert statuses(successor.append(begun(successor.id(), "new"))) == ["FULL"]


def test_opening_on_a_completely_full_disk_uses_the_reserved_space() -> None:
    disk, shard, txns = full_log()
    shard.store.close()
    disk.capacity = disk.used
    successor = Shard(open_log(disk), "second")
    assert statuses(successor.append(decided(txns[0], COMMIT), begun(successor.id(), "new"))) == [
        "STORED",
        "FULL",
    ]


class Service:
    """A service whose disk fills, with `held` holds."""

    def __init__(self, held: int = 20) -> None:
        self.disk = TEMPLATE.fork(1)
        self.open()
        assert self.run(*(hold(number) for number in range(held))) == [(Status.YES, "")] * held
        self.disk.capacity = self.disk.used

    def open(self) -> None:
        self.store = open_store(self.disk)
        self.runner = RoundRunner("vault", Vault().bound, self.store)

    def run(
        self,
        *works: Work,
        now_ms: int = NOW,
        retention: Retention = Retention(),  # noqa: B008
    ) -> list[tuple[Status, str]]:
        outcomes = run_round(self.runner, self.store, works, retention, now_ms)
        return [
            (outcome.reply.status, outcome.reply.code)
            for outcome in outcomes
            if outcome.reply is not None
        ]

    def fill(self) -> None:
        for number in range(10_000, 11_000):
            if self.run(hold(number)) == [FULL]:
                return
        pytest.fail("the disk never filled")


def test_a_service_on_a_full_disk_refuses_prepares_and_finishes_its_open_steps() -> None:
    service = Service()
    service.fill()
    for number in range(0, 20, 2):
        new = number + 500
        found = service.run(
            hold(number, Kind.COMMIT),
            hold(number + 1, Kind.ROLLBACK),
            hold(new),
            hold(new, Kind.ROLLBACK),
        )
        assert sorted(found) == sorted([ACK, ACK, FULL, ACK])
    rows = {(row.transaction, row.state) for row in read_store(service.disk).rows()}
    assert (command(0).transaction, "COMMITTED") in rows
    assert (command(1).transaction, "ROLLED_BACK") in rows
    # A rollback without a prepare leaves a tombstone.
    assert (command(500).transaction, "ROLLED_BACK") in rows


def test_a_refused_prepare_holds_nothing_and_may_be_repeated_once_there_is_room() -> None:
    service = Service()
    service.fill()
    assert service.run(hold(700)) == [FULL]
    assert service.store.load([(command(700).transaction, "pay")]) == {}
    service.disk.capacity = None
    assert service.run(hold(700), now_ms=NOW + 1) == [FULL]
    assert service.run(hold(700), now_ms=NOW + 2 * REFILL_EVERY_MS) == [(Status.YES, "")]


def test_a_stored_vote_is_returned_even_on_a_full_disk() -> None:
    service = Service()
    service.fill()
    assert service.run(hold(3)) == [(Status.YES, "")]


def test_a_perform_on_a_full_disk_must_be_retried() -> None:
    service = Service()
    service.fill()
    assert service.run(hold(800, Kind.PERFORM, "tell", 1)) == [(Status.ERROR, "E_DISK_FULL")]


def test_epochs_raised_by_the_round_that_fills_the_disk_are_kept() -> None:
    """A failed round's epochs and watermark are written with the round that replaces it."""
    service = Service()
    big = [msgspec.structs.replace(hold(number).command, epoch=9) for number in range(2_000, 4_000)]
    old = hold(0, Kind.COMMIT)
    retention = Retention(NOW - 5, frozenset({"x"}))
    assert service.store.epochs()[7] == 1
    found = service.run(
        msgspec.structs.replace(old, command=msgspec.structs.replace(old.command, epoch=9)),
        *(Work(command, "peer") for command in big),
        retention=retention,
    )
    assert found == [ACK, *[FULL] * 2_000]
    service.disk.process_kill(service.store.tables.database.path)
    service.open()
    assert service.store.epochs()[7] == 9
    assert service.store.retention == retention


def test_a_round_fails_if_the_services_reserved_space_is_also_used_up() -> None:
    service = Service(held=4_000)
    service.fill()
    service.disk.capacity = service.disk.used

    def bury_many() -> None:
        for number in range(50_000, 90_000, 500):
            service.run(
                *(hold(tombstone, Kind.ROLLBACK) for tombstone in range(number, number + 500))
            )

    with pytest.raises(StoreFullError) as caught:
        bury_many()
    assert is_full(caught.value.__cause__)


def test_another_error_is_not_mistaken_for_a_full_disk() -> None:
    service = Service()
    service.disk.capacity = None
    service.disk.fail("sync", errno.EIO, path="-wal", applied=False)
    with pytest.raises(StoreError, match="disk I/O error"):
        service.run(hold(900))
    assert not is_full(sqlite3.OperationalError("x"))
    assert is_full(OSError(errno.EDQUOT, "quota"))
    assert not is_full(OSError(errno.EIO, "broken"))
