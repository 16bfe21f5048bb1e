"""Commits without a sync: their owner notices when they are lost, and raises no alarm."""

from __future__ import annotations

import pytest

from postgres_storage.owners import Service, Stores
from raytx.storage.postgres.tables import PostgresTables
from raytx.storage.tables import ServiceChanges, SupersededError
from raytx.testing.postgres_server import PostgresServer, url_of_all

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(scope="module")
def server(postgres_installed):
    """A server on which no background process flushes the commits, apart from the WAL writer."""
    with PostgresServer(fsync="off", autovacuum="off", bgwriter_lru_maxpages="0") as server:
        yield server


@pytest.fixture
def stores(server, request):
    with Stores(f"{server.url}&schema=t{abs(hash(request.node.name))}") as made:
        yield made


def commit(tables, number, *, sync):
    tables.begin()
    tables.write(ServiceChanges(values=[("number", bytes([number]), 0)]))
    tables.commit(sync=sync)


def number_in(tables):
    ((_, (number,), _),) = tables.values(["number"])
    return number


def lose_second_commit(server, stores, *, by_backend=False):
    tables = stores.open(Service).tables
    with server.crashing(by_backend=by_backend):
        commit(tables, 1, sync=True)
        commit(tables, 2, sync=False)
        assert number_in(tables) == 2
        assert tables.is_synced is False
    return tables


@pytest.mark.parametrize("by_backend", [False, True])
@pytest.mark.parametrize(
    "call", [number_in, PostgresTables.sync, lambda tables: commit(tables, 3, sync=False)]
)
def test_an_owner_exits_when_a_crash_has_lost_its_commits(server, stores, call, by_backend):
    tables = lose_second_commit(server, stores, by_backend=by_backend)
    with pytest.raises(SupersededError, match="must redo the unsynced commits"):
        call(tables)
    assert number_in(stores.open(Service).tables) == 1
    assert stores.losses() == []
    assert stores.rows("SELECT count(*) FROM histories") == [(1,)], "the shards are fenced"


def test_without_the_check_of_new_connections_an_owner_reads_an_old_value(
    server, stores, monkeypatch
):
    monkeypatch.setattr(PostgresTables, "_finds_last_write", lambda *_: True)
    assert number_in(lose_second_commit(server, stores)) == 1


@pytest.mark.parametrize(
    "make_durable", [PostgresTables.sync, lambda tables: commit(tables, 2, sync=True)]
)
def test_an_owner_continues_after_a_crash_if_it_had_synced(server, stores, make_durable):
    tables = stores.open(Service).tables
    with server.crashing():
        commit(tables, 2, sync=False)
        make_durable(tables)
        assert tables.is_synced
    assert number_in(tables) == 2
    commit(tables, 3, sync=True)


def test_a_restart_that_loses_only_unsynced_commits_reports_no_loss(server, stores):
    tables = lose_second_commit(server, stores)
    server.stop()
    server.start()
    with pytest.raises(SupersededError, match="restarted or replaced"):
        tables.confirm()
    assert stores.rows("SELECT lost_turns FROM losses WHERE store = 1") == [(0,)]
    assert stores.losses() == []


def test_a_restart_that_keeps_unsynced_commits_is_still_reported_as_harmless(server, stores):
    tables = stores.open(Service).tables
    for number in range(3):
        commit(tables, number, sync=False)
    server.sql("CHECKPOINT")
    server.stop()
    server.start()
    with pytest.raises(SupersededError, match="restarted or replaced"):
        tables.sync()
    assert stores.rows("SELECT lost_turns FROM losses WHERE store = 1") == [(0,)]


@pytest.mark.parametrize("sync", [False, True])
def test_a_superseded_owner_cannot_sync(stores, sync):
    tables = stores.open(Service).tables
    commit(tables, 1, sync=sync)
    stores.open(Service)
    with pytest.raises(SupersededError, match="successor has taken it over"):
        tables.sync()


def test_a_synchronous_standby_lacks_only_unsynced_commits(postgres_installed):
    with PostgresServer(fsync="off") as primary, PostgresServer(empty=True) as standby:
        standby.follow(primary, synchronous=True)
        with Stores(url_of_all(primary, standby)) as stores:
            tables = stores.open(Service).tables
            commit(tables, 1, sync=False)
            tables.sync()
            primary.hold_replication()
            commit(tables, 2, sync=False)
            primary.stop()
            standby.promote()
            with pytest.raises(SupersededError, match="restarted or replaced"):
                number_in(tables)
            assert number_in(stores.open(Service).tables) == 1
            assert stores.rows("SELECT lost_turns FROM losses WHERE store = 1") == [(0,)]
