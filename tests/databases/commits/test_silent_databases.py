"""A service's connections are given up when they fall silent, with any driver and server."""

import logging
import time
from contextlib import closing
from functools import partial
from threading import Event
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from psycopg.conninfo import conninfo_to_dict

from databases.banks import BanksRig, transfer
from databases.dialects import OnMysql
from databases.stacks import DRIVERS, new_engine, service_on
from polling import WAIT_S, until
from raytx.actors.runtime.databases.mysql.link import MysqlLink
from raytx.actors.runtime.databases.mysql.options import options_of
from raytx.actors.runtime.databases.protocol import jobs
from raytx.lending.drivers.psycopg_names import Error
from raytx.lending.engine_links import open_engine_link
from raytx.lending.silence import login_limit
from raytx.testing.postgres_server import PostgresServer
from silencing_proxy import SilencingProxy, in_background, quick_watcher, result_of, socket_of  # noqa: F401 - a fixture

pytestmark = pytest.mark.usefixtures("quick_watcher")


@pytest.fixture
def proxy(server):
    with SilencingProxy(socket_of(server)) as made:
        yield made


@pytest.fixture
def east(rig):
    """The proxy before the database of the service `east`."""
    is_mysql = isinstance(rig.dialect, OnMysql)
    with SilencingProxy(rig.server.socket if is_mysql else socket_of(rig.server)) as made:
        if is_mysql:
            name = options_of("east", rig.urls[0])["dbname"]
            url = f"mysql://root@127.0.0.1:{made.port}/{name}?ssl_mode=DISABLED"
        else:
            url = made.postgres_url(conninfo_to_dict(rig.urls[0])["dbname"])
        rig.east = type(rig.east)("east", url)
        yield made
        rig.stop()


def steps_through(proxy, url, steps_of, driver):
    address = proxy.postgres_url(conninfo_to_dict(url)["dbname"])
    return steps_of(service_on(new_engine(address, driver)))


@pytest.mark.parametrize("driver", DRIVERS)
def test_a_handlers_statement_on_a_silent_engine_fails(proxy, url, steps_of, driver):
    steps = steps_through(proxy, url, steps_of, driver)
    proxy.links[-1].trigger = b"silenced"
    failure = result_of(lambda: steps.attempt(lambda db: db.execute(sa.text("SELECT 'silenced'"))))
    assert failure.cause is jobs.FailureCause.LOST


@pytest.mark.parametrize("driver", DRIVERS)
def test_a_handler_that_waits_for_a_lock_or_for_nothing_is_kept(proxy, url, steps_of, driver):
    steps = steps_through(proxy, url, steps_of, driver)
    steps.other.execute("SELECT pg_advisory_lock(1)")

    def work(db):
        db.execute(sa.text("SET LOCAL lock_timeout = 0"))
        db.execute(sa.text("SET LOCAL statement_timeout = 0"))
        db.execute(sa.text("SELECT pg_advisory_xact_lock(1)"))
        # This is twice as long as the watcher needs, and blocks the loop of an async driver.
        time.sleep(1)
        return db.scalar(sa.text("SELECT 7"))

    before = len(proxy.links)
    step = in_background(partial(steps.run, work))
    until(lambda: len(proxy.links) > before + 3)
    steps.other.execute("SELECT pg_advisory_unlock(1)")
    assert step.result(WAIT_S) == 7
    steps.abort()


def test_a_copy_that_waits_for_its_source_is_kept(proxy, url, steps_of):
    steps = steps_through(proxy, url, steps_of, "psycopg2")
    lines = [b"7\n", b""]
    is_ready = Event()

    def read(_size):
        is_ready.wait(WAIT_S)
        return lines.pop(0)

    def work(db):
        db.execute(sa.text("CREATE TABLE copied (number int)"))
        cursor = db.connection().connection.cursor()
        cursor.copy_expert("COPY copied FROM STDIN", Mock(read=read))
        return db.scalar(sa.text("SELECT number FROM copied"))

    before = len(proxy.links)
    step = in_background(partial(steps.run, work))
    until(lambda: len(proxy.links) > before + 3 or step.done())
    is_ready.set()
    assert step.result(WAIT_S) == 7
    steps.abort()


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_an_engine_does_not_wait_for_ever_for_its_login(proxy, monkeypatch, driver):
    monkeypatch.setattr(login_limit, "LOGIN_S_MAX", 2)
    proxy.prepare = lambda link: link.silence()
    engine = new_engine(proxy.postgres_url(), driver)
    with pytest.raises(Error):
        in_background(lambda: open_engine_link(engine, None, repr, Mock(), is_named=True)).result(
            100
        )


@pytest.mark.parametrize("driver", DRIVERS)
def test_an_engine_may_log_in_slowly(proxy, url, steps_of, driver):
    proxy.prepare = lambda link: link.delay(6)
    steps = steps_through(proxy, url, steps_of, driver)
    assert steps.run(lambda db: db.scalar(sa.text("SELECT 7"))) == 7
    steps.abort()


def test_a_connect_timeout_does_not_limit_the_login_to_mysql(mysql):
    with SilencingProxy(mysql.socket) as proxy:
        proxy.prepare = lambda link: link.delay(2)
        url = f"mysql://root@127.0.0.1:{proxy.port}/mysql?ssl_mode=DISABLED&connect_timeout=1"
        with closing(MysqlLink(options_of("east", url))) as link:
            assert link.rows("SELECT 7") == [["7"]]


@pytest.mark.each_dialect
@pytest.mark.parametrize("drops", [True, False], ids=["dropped", "still on the server"])
def test_orders_and_queries_resume_after_all_connections_fall_silent(rig, east, drops, caplog):
    assert rig.run(transfer, 1).committed
    assert rig.client.query("east", "run", "SELECT 1").answer() == "1"
    east.silence(drops_sessions=drops)
    assert rig.run(transfer, 1).committed
    assert rig.client.query("east", "run", "SELECT 2").answer() == "2"
    assert rig.balances() == [98, 102]
    assert "connection_silent" in caplog.text


@pytest.mark.each_dialect
@pytest.mark.parametrize("is_delivered", [True, False], ids=["answer lost", "delivered late"])
@pytest.mark.parametrize("statement", ["prepare", "commit"])
def test_a_vote_on_a_silent_connection_is_applied_once(rig, east, statement, is_delivered):
    words = {"prepare": (b"PREPARE TRANSACTION", b"XA PREPARE")}
    words["commit"] = b"COMMIT PREPARED", b"XA COMMIT"
    assert rig.run(transfer, 1).committed
    armed = east.open_links()
    for link in armed:
        link.trigger = words[statement][isinstance(rig.dialect, OnMysql)]
        link.passes_trigger = is_delivered
    assert rig.run(transfer, 1).committed
    silenced = [link for link in armed if link.trigger is None]
    assert silenced
    for link in armed:
        link.trigger = None
        link.resume()
    until(lambda: all(link.is_closed for link in silenced))
    until(rig.prepared, [0, 0])
    assert rig.balances() == [98, 102]


def test_a_restart_of_the_server_logs_no_traceback(postgres_installed, caplog):
    caplog.set_level(logging.INFO, "raytx")
    with (
        PostgresServer(max_prepared_transactions="8", fsync="off") as server,
        BanksRig(server, server.url) as rig,
    ):
        assert rig.run(transfer, 1).committed
        server.stop()
        server.start()
        until(lambda: "shard-0 superseded" in caplog.text)
        assert rig.run(transfer, 1).committed
    assert "Traceback" not in caplog.text
