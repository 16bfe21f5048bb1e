"""After a restart, failover, restore or full disk, losses are counted and old owners fenced."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from polling import WAIT_S, until
from postgres_storage.dumps import dump
from postgres_storage.owners import PARTITION, Log, Service, Stores
from raytx import App
from raytx.admin.data.backup import copy_deployment
from raytx.errors import DefiniteError
from raytx.storage.engines import place_at
from raytx.storage.postgres import histories, tables
from raytx.storage.tables import StoreUnavailableError, SupersededError
from raytx.testing.postgres_server import PostgresServer, url_of_all
from system.storage.sqlite.small_disk import fill, mount

NO_SHARD = -1
FROM_WAITING_BACKENDS = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


class Loss(NamedTuple):
    turns: int
    decisions: int
    is_counted: bool


@pytest.fixture(scope="module")
def pristine(postgres_installed):
    with PostgresServer(fsync="off") as server:
        yield server


@pytest.fixture
def servers_and_stores(pristine):
    """A primary, an empty server, and a deployment on whichever of them is the primary."""
    with PostgresServer(empty=True) as primary, PostgresServer(empty=True) as other:
        primary.copy(pristine)
        primary.start()
        with Stores(url_of_all(primary, other)) as stores:
            yield primary, other, stores


@pytest.fixture
def stores(postgres_url):
    with Stores(postgres_url) as made:
        yield made


@pytest.fixture
def waits_reported_at_once(monkeypatch):
    monkeypatch.setattr(tables, "SLOW_S", 0.001)


@pytest.fixture
def in_thread(waits_reported_at_once):
    """Run a call in a thread, because it blocks on its server."""
    pool = ThreadPoolExecutor(2)
    yield pool.submit
    pool.shutdown(wait=False)


class Running:
    """The owners of both stores, each after its first write transaction."""

    def __init__(self, stores):
        self.stores = stores
        self.log = stores.open(Log)
        self.service = stores.open(Service)
        self.kept = {Log: [self.log.write()], Service: [self.service.write()]}

    def work(self):
        """Run five write transactions with three decisions."""
        for owner in (self.log, self.service, self.log, self.service, self.log):
            owner.write()

    def assert_replaced(self):
        """Check that both owners exit, their epoch is fenced, and their successors continue."""
        for call in (self.service.write, self.log.tables.confirm):
            with pytest.raises(SupersededError, match="restarted or replaced"):
                call()
        self.assert_successors_continue()

    def assert_successors_continue(self):
        service = self.stores.open(Service)
        floor = service.tables.epochs().get(PARTITION)
        assert floor is not None, "a service obeys the old shards"
        assert self.stores.rows("SELECT DISTINCT shard FROM partitions") == [(NO_SHARD,)]
        log = self.stores.open(Log)
        assert log.epoch > floor > self.log.epoch, "an epoch is given twice"
        for kind, owner in ((Log, log), (Service, service)):
            last = owner.write()
            assert kind.stored(self.stores) == [*self.kept[kind], last]


def test_owners_wait_for_a_server_restart_and_lose_nothing(servers_and_stores, in_thread):
    primary, _, stores = servers_and_stores
    running = Running(stores)
    primary.stop()
    waiting = in_thread(running.log.write)
    until(lambda: "connection" in running.log.tables.waiting_for)
    with pytest.raises(StoreUnavailableError):
        stores.open(Service)
    primary.start()
    assert isinstance(waiting.exception(WAIT_S), SupersededError)
    running.assert_replaced()
    assert stores.losses() == []


def test_a_synchronous_standby_has_every_confirmed_write(servers_and_stores, in_thread):
    primary, standby, stores = servers_and_stores
    standby.follow(primary, synchronous=True)
    running = Running(stores)
    primary.hold_replication()
    waiting = in_thread(running.log.write)
    primary.wait_for(f"SELECT true {FROM_WAITING_BACKENDS}")
    # The server reports a cancelled wait as a success, with a warning.
    cancelled_pid = primary.sql(f"SELECT pid, pg_cancel_backend(pid) {FROM_WAITING_BACKENDS}")
    primary.wait_for(f"SELECT pid <> {cancelled_pid} {FROM_WAITING_BACKENDS}")
    primary.stop()
    standby.promote()
    assert isinstance(waiting.exception(WAIT_S), SupersededError)
    running.assert_replaced()
    assert stores.losses() == []


def test_writes_missing_from_a_lagging_standby_are_counted(servers_and_stores, monkeypatch):
    primary, standby, stores = servers_and_stores
    events = []
    monkeypatch.setattr(
        histories,
        "log_event",
        lambda name, **of: events.append((name, of["turns"], of["decisions"])),
    )
    standby.follow(primary, synchronous=False)
    running = Running(stores)
    standby.catch_up(primary)
    primary.hold_replication()
    running.work()
    primary.stop()
    standby.promote()
    running.assert_replaced()
    assert stores.losses() == [Loss(turns=5, decisions=3, is_counted=True)]
    assert events == [("history_cut", 2, 0), ("history_cut", 3, 3)]


def test_writes_missing_from_a_base_backup_are_counted(servers_and_stores):
    primary, backup, stores = servers_and_stores
    running = Running(stores)
    backup.copy(primary)
    running.work()
    primary.stop()
    backup.start()
    running.assert_replaced()
    assert stores.losses() == [Loss(turns=5, decisions=3, is_counted=True)]


def test_a_dump_can_be_restored_while_the_actors_are_running(stores):
    running = Running(stores)
    restore = dump(stores)
    running.work()
    restore()
    running.assert_replaced()
    assert stores.losses() == [Loss(turns=5, decisions=3, is_counted=True)]


def test_after_a_restore_a_service_exits_even_if_it_lost_no_writes(stores):
    """Its next write might commit a step whose decision the log has lost."""
    running = Running(stores)
    restore = dump(stores)
    running.log.write()
    restore()
    running.assert_replaced()
    assert stores.losses() == [Loss(turns=1, decisions=1, is_counted=True)]


def test_the_epoch_floor_exceeds_the_epochs_of_lost_histories(stores):
    running = Running(stores)
    restore = dump(stores)
    for _ in range(3):
        # Simulate a restart.
        stores.rows("UPDATE histories SET origin = ''")
        running.log = stores.open(Log)
        running.service = stores.open(Service)
    restore()
    running.assert_replaced()


def restore_while_stopped(stores):
    running = Running(stores)
    restore = dump(stores)
    for _ in range(3):
        running.log = stores.open(Log)
    stores.close()
    restore()
    running.assert_successors_continue()


def test_a_dump_can_be_restored_while_the_deployment_is_stopped(stores):
    restore_while_stopped(stores)
    assert stores.losses() == [Loss(turns=0, decisions=0, is_counted=False)]


@pytest.mark.parametrize("has_started", [False, True])
def test_a_copy_knows_that_its_source_was_restored(stores, tmp_path, has_started):
    restore = dump(stores)
    lost_epoch = stores.open(Log).epoch
    stores.close()
    restore()
    if has_started:
        stores.open(Log)
        stores.close()
    copy = place_at(tmp_path / "copy")
    stores.place.prepare()
    copy_deployment(stores.place, copy, App([], []), lambda _: None)
    (loss,) = copy.losses()
    assert [loss] == stores.place.losses()
    log = Log(copy)
    log.store.close()
    assert log.epoch > lost_epoch


def test_a_predecessor_does_not_confirm_its_successors_writes(stores):
    predecessor = stores.open(Log)
    running = Running(stores)
    restore = dump(stores)
    running.work()
    restore()
    stores.open(Service)
    with pytest.raises(SupersededError):
        predecessor.tables.confirm()
    assert stores.losses() == [Loss(turns=0, decisions=0, is_counted=False)]


def test_a_missing_epoch_floor_is_caught(stores, monkeypatch):
    monkeypatch.setattr(histories, "_fence_all", lambda *_: None)
    with pytest.raises(AssertionError, match="obeys the old shards"):
        restore_while_stopped(stores)


def test_an_epoch_that_is_assigned_twice_is_detected(stores, monkeypatch):
    monkeypatch.setattr(histories, "epoch_after_loss", lambda highest, _: highest + 1)
    with pytest.raises(AssertionError, match="given twice"):
        restore_while_stopped(stores)


@pytest.mark.parametrize("table", ["s1_stock_state", "turns"])
def test_a_table_that_was_restored_alone_is_refused(stores, table):
    running = Running(stores)
    restore_all = dump(stores)
    restore = dump(stores, table)
    running.work()
    stores.close()
    restore()
    for kind in (Log, Service, Log):
        with pytest.raises(DefiniteError, match=f"E_STORE_REFUSED.*{table}.*whole schema"):
            stores.open(kind)
    restore_all()
    running.assert_successors_continue()


def test_a_table_may_be_rewritten(stores):
    Running(stores)
    stores.rows("VACUUM FULL s1_stock_state")
    stores.open(Service).write()


def test_owners_wait_for_free_disk_space(pristine, in_thread):
    with (
        mount(pristine.directory / "disk", 100) as disk,
        PostgresServer(str(disk), empty=True) as server,
    ):
        server.copy(pristine)
        server.start()
        with Stores(server.url) as stores:
            running = Running(stores)
            large = random.Random(1).randbytes(30_000)
            owners = {Log: running.log, Service: running.service}
            fill(disk)
            waiting = {kind: in_thread(one.write, payload=large) for kind, one in owners.items()}
            until(lambda: all("No space" in one.tables.waiting_for for one in owners.values()))
            (disk / "filler").unlink()
            for kind, write in waiting.items():
                last = write.result(WAIT_S)
                assert kind.stored(stores) == [*running.kept[kind], last]
            assert stores.losses() == []
