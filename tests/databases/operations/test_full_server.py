"""An operator's commands need few connections, and say who has them if there are none."""

from contextlib import ExitStack
from itertools import count
from unittest.mock import patch

import psycopg
import pytest
from pydantic import BaseModel

from polling import until
from raytx import App, DatabaseService, Flow, RaytxError, Service, Tx, connect
from raytx.actors.runtime.databases.connector import server_of
from raytx.admin.audit import auditor
from raytx.admin.audit.auditor import audit
from raytx.storage import connection_limit
from raytx.storage.engines import place_at
from raytx.storage.postgres import reader_pool
from raytx.testing.postgres_server import PostgresServer

ROLES = (f"full{number}" for number in count())
ORDERS = 5


class Notes(DatabaseService):
    transaction_isolation = "SERIALIZABLE"

    def __init__(self, name, url):
        self.name = name
        self.commits_last = name == "first"
        super().__init__(url)

    def transact_add(self, db: psycopg.Connection, number: int) -> None:
        db.execute("INSERT INTO notes VALUES (%s)", [number])


class Idle(Service):
    def __init__(self, name):
        self.name = name
        super().__init__()

    def perform_nothing(self, state, request: int) -> None: ...


class Note(BaseModel):
    number: int


async def order(tx: Tx, note: Note) -> None:
    for service in ("first", "second"):
        await tx.step(f"{service}.add", note.number)


@pytest.fixture(scope="module")
def own_server(postgres_installed):
    with PostgresServer(fsync="off", max_prepared_transactions="20") as server:
        yield server


class StoppedShop:
    """A deployment with five services, whose data and tables belong to one role."""

    def __init__(self, server):
        self.server = server
        self.role = role = next(ROLES)
        server.sql(f"CREATE ROLE {role} LOGIN")
        server.sql(f"CREATE DATABASE {role} OWNER {role}")
        self.url = server.url.replace("//postgres@", f"//{role}@").replace(
            "/postgres?", f"/{role}?"
        )
        with psycopg.connect(self.url) as db:
            db.execute("CREATE TABLE notes (number int)")
        self.notes = [Notes(name, self.url) for name in ("first", "second")]
        flow = Flow(name="order", input=Note, run=order, services=self.notes)
        self.app = App([*self.notes, *map(Idle, "abc")], [flow])
        self.place = place_at(self.url)

    def run_orders(self):
        with connect(self.url, app=self.app, in_process=True) as client:
            for number in range(ORDERS):
                assert client.submit("order", Note(number=number)).applied().answer().committed

    def limit_to(self, connections):
        reader_pool._close_idle()
        sessions = f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{self.role}'"
        until(lambda: self.server.sql(sessions), 0)
        self.server.sql(f"ALTER ROLE {self.role} CONNECTION LIMIT {connections}")


@pytest.fixture
def shop(own_server):
    return StoppedShop(own_server)


@pytest.mark.parametrize("in_memory_bytes", [1, auditor.IN_MEMORY_BYTES_MAX])
def test_an_audit_needs_two_connections_however_many_services_there_are(shop, in_memory_bytes):
    shop.run_orders()
    with psycopg.connect(shop.url) as db:
        db.execute("DELETE FROM raytx_receipts WHERE txn = (SELECT min(txn) FROM raytx_receipts)")
    shop.limit_to(2)
    with patch.object(auditor, "IN_MEMORY_BYTES_MAX", in_memory_bytes):
        report = audit(shop.place.path, shop.app)
    assert report.committed == ORDERS
    assert {name: len(found) for name, found in report.differences.items()} == {
        "first": 1,
        "second": 1,
    }


@pytest.mark.parametrize("has_databases", [False, True])
def test_a_refusal_names_those_who_hold_the_connections(shop, has_databases, monkeypatch):
    shop.run_orders()
    shop.limit_to(3)
    monkeypatch.setattr(connection_limit, "PAUSES_S", ())
    with ExitStack() as stack:
        for _ in range(2):
            stack.enter_context(psycopg.connect(shop.url, application_name="web"))
        with pytest.raises(RaytxError, match=r"no connection is free.* 'web' \(2\)") as raised:
            audit(shop.place.path, shop.app, with_databases=has_databases)
    assert "password" not in raised.value.message


def test_without_any_connection_a_refusal_says_how_to_find_the_holders(shop, monkeypatch):
    shop.limit_to(0)
    monkeypatch.setattr(connection_limit, "PAUSES_S", ())
    for attempt in (shop.place.exists, lambda: server_of(shop.notes[0])):
        with pytest.raises(RaytxError, match=r"no connection is free.*pg_stat_activity") as raised:
            attempt()
        assert "check" not in raised.value.message


@pytest.mark.parametrize(
    ("settings", "reserved"),
    [
        ({"rds_reserved_connections": "4"}, 4),
        ({"rds_superuser_reserved_connections": "2"}, 2),
        ({"rds_reserved_connections": "4", "rds_superuser_reserved_connections": "2"}, 6),
        ({"rds_reserved_connections": ""}, 0),
    ],
)
def test_the_servers_limit_leaves_out_what_amazon_rds_reserves(shop, settings, reserved):
    (before,) = server_of(shop.notes[0]).limits
    for name, value in settings.items():
        shop.server.sql(f"ALTER DATABASE {shop.role} SET rds.{name} = '{value}'")
    (after,) = server_of(shop.notes[0]).limits
    assert before.most - after.most == reserved
