"""`synchronous_failover` excuses the promotion of a synchronous standby, and nothing else."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from polling import until
from postgres_storage.dumps import dump
from postgres_storage.owners import Log, Service, Stores
from raytx import Settings
from raytx.storage.postgres import histories
from raytx.storage.postgres.reader_pool import borrowed
from raytx.storage.tables import SupersededError
from raytx.testing.postgres_server import PostgresServer, url_of_all


class Loss(NamedTuple):
    turns: int
    decisions: int
    is_counted: bool


POSSIBLE_LOSS = [Loss(turns=0, decisions=0, is_counted=False)]


@pytest.fixture(scope="module")
def pristine(postgres_installed):
    with PostgresServer(fsync="off") as server:
        yield server


class Zone(ExitStack):
    """A primary and an active replica, which has noted that commits are synchronous."""

    def start(self, pristine, contender):
        self.primary = self.enter_context(PostgresServer(empty=True))
        self.standby = self.enter_context(PostgresServer(empty=True))
        self.primary.copy(pristine)
        self.primary.start()
        self.standby.follow(self.primary, synchronous=True)
        url = url_of_all(self.primary, self.standby)
        self.stores = self.enter_context(Stores(url))
        self.active = self.enter_context(contender(url=url))
        self.witness = self.enter_context(contender(url=url))
        self.active.lead(
            run="run", settings=Settings(synchronous_failover=True).model_dump(mode="json")
        )
        return self

    def stop_waiting(self):
        self.primary.sql("ALTER SYSTEM RESET synchronous_standby_names")
        self.primary.sql("SELECT pg_reload_conf()")
        self.primary.wait_for("SELECT bool_and(sync_state = 'async') FROM pg_stat_replication")

    def fail(self):
        self.primary.stop()
        self.standby.promote()

    def losses(self):
        self.stores.open(Log)
        return self.stores.losses()


@pytest.fixture
def zone(pristine, contender):
    with Zone() as made:
        yield made.start(pristine, contender)


def test_a_lost_zone_needs_no_operator_but_a_restore_does(zone):
    zone.witness.presence.look()
    restore = dump(zone.stores)
    zone.fail()
    zone.witness.presence.look()
    assert zone.losses() == []
    restore()
    assert zone.losses() == POSSIBLE_LOSS


@pytest.mark.parametrize("hides_lineage", [False, True])
def test_a_dump_restored_on_the_same_server_is_reported(
    pristine, contender, monkeypatch, hides_lineage
):
    if hides_lineage:
        monkeypatch.setattr(histories, "_LINEAGE", "refused_by_a_managed_server()")
    with Zone() as zone:
        restore = dump(zone.start(pristine, contender).stores)
        zone.active.close()
        restore()
        assert zone.losses() == POSSIBLE_LOSS


@pytest.mark.parametrize("doubt", ["setting is off", "asynchronous", "server began later"])
def test_any_other_failover_may_have_lost_commits(zone, doubt):
    if doubt == "setting is off":
        zone.active.write(settings=Settings().model_dump(mode="json"))
    elif doubt == "asynchronous":
        zone.stop_waiting()
        zone.active.write()
        zone.standby.catch_up(zone.primary)
    else:
        # A point-in-time recovery looks like this.
        zone.standby.stop()
        zone.standby.start()
    zone.fail()
    assert zone.losses() == POSSIBLE_LOSS


@pytest.mark.parametrize("survivor", ["service", "standby"])
def test_a_survivor_proves_the_declaration_wrong(zone, survivor):
    service = zone.stores.open(Service)
    service.write()
    zone.stop_waiting()
    zone.primary.hold_replication()
    service.write()
    zone.active.write()
    zone.witness.presence.look()
    zone.fail()
    assert zone.losses() == []
    if survivor == "standby":
        zone.witness.presence.look()
    else:
        with pytest.raises(SupersededError):
            service.write()
    lost_turns = 1 if survivor == "service" else 0
    assert zone.losses() == [Loss(turns=lost_turns, decisions=0, is_counted=False)]


def test_a_standby_proves_a_loss_while_the_history_is_beginning(zone):
    zone.stop_waiting()
    zone.primary.hold_replication()
    zone.active.write()
    zone.witness.presence.look()
    zone.fail()
    waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
    with (
        ThreadPoolExecutor() as pool,
        borrowed(zone.stores.place.url) as connection,
        connection.driver.transaction(),
    ):
        histories.enter_history(connection)
        look = pool.submit(zone.witness.presence.look)
        until(lambda: look.done() or connection.value(waiting))
    # The first look may have run into its lock timeout.
    zone.witness.presence.look()
    assert zone.losses() == POSSIBLE_LOSS
