"""A standby ends the sessions of a replica whose lease has expired, and no others."""

from contextlib import ExitStack, closing, suppress
from unittest.mock import patch

import msgspec
import psycopg
import pytest
from psycopg import Connection

from polling import until
from postgres_storage.pgbouncer import pgbouncer
from raytx import App, DatabaseService
from raytx.actors.runtime.databases.connector import Connector
from raytx.deploy.replicas import election
from raytx.deploy.replicas.election import Ballot
from raytx.storage import connection_limit
from raytx.storage.postgres import lease
from raytx.storage.postgres.connection import PostgresConnection
from raytx.storage.postgres.reader_pool import Reader
from raytx.storage.postgres.session_marks import OwnMark, mark_of
from raytx.testing.postgres_server import PostgresServer

pytestmark = pytest.mark.gate_on_postgres


class Store(DatabaseService):
    name = "store"
    commits_last = False

    def transact_nothing(self, db: Connection, request: int) -> None: ...


@pytest.fixture(scope="module")
def own_server(postgres_installed):
    with PostgresServer(fsync="off") as server:
        yield server


@pytest.fixture
def shop(own_server, contender):
    with TwoReplicas(own_server, contender) as replicas:
        yield replicas


@pytest.fixture
def events():
    found = []
    with patch.object(election, "log_event", lambda name, **_: found.append(name)):
        yield found


class TwoReplicas(ExitStack):
    """A database that belongs to an ordinary role, which has the same name."""

    count = 0

    def __init__(self, server, contender):
        super().__init__()
        TwoReplicas.count += 1
        self.name = f"shop{self.count}"
        self.server = server
        self.contender = contender
        self.url = self.add_database(self.name)

    def add_database(self, name):
        self.server.sql(f"CREATE ROLE {name} LOGIN")
        self.server.sql(f"CREATE DATABASE {name} OWNER {name}")
        return self.server.url.replace("//postgres@", f"//{name}@").replace(
            "/postgres?", f"/{name}?"
        )

    def start(self, url=None, standby_url=None):
        self.url = url or self.url
        self.active = self.enter_context(self.contender(url=self.url).lead())
        self.standby = self.enter_context(self.contender(url=standby_url or self.url))
        assert self.standby.look() is Ballot.HELD

    def as_active(self):
        return self.as_replica(self.active)

    def as_replica(self, replica):
        return patch.object(OwnMark, "text", mark_of(replica.process, replica.place.url.schema))

    def open_sessions(self, url=None):
        """Open a writer's, a reader's and a service's session of the active replica."""
        store = Store()
        store.url = url or self.url
        with self.as_active():
            own = [PostgresConnection(self.active.place.url, "log"), Reader(self.active.place.url)]
            lane = Connector(store).connect("0")
        for connection in (*own, lane):
            self.callback(connection.close)
        return [*(connection.driver for connection in own), lane.link.driver]

    def take_expired_lease(self):
        with patch.object(lease, "LEASE_S", 0):
            assert self.standby.look() is Ballot.ELECTED


def pid_of(session):
    """This does not touch the session, whose latest statement has its mark."""
    return session.info.backend_pid


def is_alive(session):
    with suppress(psycopg.OperationalError):
        return session.execute("SELECT true").fetchone()[0]
    return False


def test_only_the_marked_sessions_end_whatever_their_names(shop, events):
    shop.start()
    frozen = shop.open_sessions()
    names = [session.info.parameter_status("application_name") for session in frozen]
    others = [shop.enter_context(psycopg.connect(shop.url, application_name=one)) for one in names]
    client = shop.enter_context(closing(Reader(shop.active.place.url)))
    shop.take_expired_lease()
    assert [*map(is_alive, frozen)] == [False] * 3
    assert all(map(is_alive, [*others, client.driver]))
    assert events == ["sessions_ended"]


@pytest.mark.parametrize("reset", ["DISCARD ALL", ""])
def test_a_session_that_a_pooler_has_passed_on_is_left_alone(shop, reset):
    pool = pgbouncer(shop.server, shop.url, pool_mode="session", server_reset_query=reset)
    shop.start(shop.enter_context(pool))
    *frozen, closed = shop.open_sessions()
    with shop.as_active():
        (server_pid,) = closed.execute(f"{OwnMark.text}SELECT pg_backend_pid()").fetchone()
    closed.close()

    def inherit():
        web_app = shop.enter_context(psycopg.connect(shop.url, autocommit=True))
        return web_app.execute("SELECT pg_backend_pid()").fetchone() == (server_pid,) and web_app

    web_app = until(inherit)
    shop.take_expired_lease()
    assert not any(map(is_alive, frozen))
    assert is_alive(web_app)


@pytest.mark.parametrize("end", ["offered", "released", "left"])
def test_a_lease_that_has_not_expired_ends_no_session(shop, end):
    shop.start()
    sessions = shop.open_sessions()
    if end == "offered":
        shop.active.write(is_switching=True)
    elif end == "released":
        shop.active.place.release()
    else:
        shop.active.presence.close()
    until(shop.standby.look, Ballot.ELECTED)
    assert all(map(is_alive, sessions))


def test_a_copy_of_the_deployment_leaves_the_original_alone(shop):
    shop.start()
    sessions = shop.open_sessions()
    schema = shop.active.place.url.schema
    assert mark_of(shop.active.process, schema) != mark_of(shop.active.process, f"{schema}_copy")
    with psycopg.connect(shop.url) as db:
        db.execute(f"UPDATE {schema}.deployment SET origin = 'another database'")
    shop.take_expired_lease()
    assert all(map(is_alive, sessions))


def test_a_standby_that_has_missed_its_own_election_keeps_its_sessions(shop):
    shop.start()
    with shop.as_replica(shop.standby):
        log = shop.enter_context(closing(PostgresConnection(shop.standby.place.url, "log")))
    # The standby has taken the lease, but the answer was lost, so nobody renews it.
    holder = msgspec.json.encode(shop.standby.process).decode()
    with psycopg.connect(shop.url) as db:
        update = (
            f"UPDATE {shop.active.place.url.schema}.deployment SET term = term + 1, holder = %s"
        )
        db.execute(update, [holder])
    shop.take_expired_lease()
    assert is_alive(log.driver)


def test_a_standby_takes_over_a_server_that_has_no_connection_left(shop, monkeypatch):
    monkeypatch.setattr(connection_limit, "PAUSES_S", ())
    shop.start()
    shop.open_sessions()
    used = shop.server.sql(f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{shop.name}'")
    shop.server.sql(f"ALTER ROLE {shop.name} CONNECTION LIMIT {used - 1}")
    shop.standby.reach.look(None)
    assert "no connection is free" in shop.standby.reach.login_problem
    shop.take_expired_lease()
    until(lambda: shop.standby.reach.look(None) or shop.standby.reach.login_problem, "")


def test_the_sessions_of_a_service_with_another_role_end_too(shop):
    shop.start()
    store = Store()
    store.url = shop.add_database(f"{shop.name}_store")
    shop.standby.app = App([store], [])
    *_, lane = shop.open_sessions(store.url)
    shop.take_expired_lease()
    listed = f"SELECT count(*) FROM pg_stat_activity WHERE pid = {pid_of(lane)}"
    until(lambda: shop.server.sql(listed), 0)


@pytest.mark.parametrize("obstacle", ["function", "role"])
def test_a_standby_that_may_not_end_them_says_so_and_takes_over(shop, events, obstacle):
    other = f"{shop.name}_other"
    admin = shop.url.replace(f"//{shop.name}@", "//postgres@")
    with psycopg.connect(admin) as db:
        db.execute(f"CREATE ROLE {other} LOGIN")
        db.execute(f"ALTER DEFAULT PRIVILEGES FOR ROLE {shop.name} GRANT ALL ON SCHEMAS TO {other}")
        db.execute(f"ALTER DEFAULT PRIVILEGES FOR ROLE {shop.name} GRANT ALL ON TABLES TO {other}")
        if obstacle == "function":
            db.execute("REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC")
    role = other if obstacle == "role" else shop.name
    shop.start(standby_url=shop.url.replace(f"//{shop.name}@", f"//{role}@"))
    sessions = shop.open_sessions()
    shop.take_expired_lease()
    assert events == ["sessions_kept"]
    assert all(map(is_alive, sessions))
