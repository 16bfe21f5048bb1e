"""A connection that will never answer is given up, and one that is only slow never is."""

import os
import signal
import socket
from contextlib import ExitStack, closing
from functools import partial
from uuid import uuid4

import psutil
import psycopg
import pytest

from polling import WAIT_S, until
from postgres_storage.owners import Log, Service
from postgres_storage.pgbouncer import PORT as POOLER_PORT
from postgres_storage.pgbouncer import pgbouncer
from raytx.errors import IndefiniteError
from raytx.lending.silence import watcher
from raytx.lending.silence.sockets import DriverSocket
from raytx.storage.engines import place_at
from raytx.storage.postgres.connection import PostgresConnection
from raytx.storage.postgres.presence import Presence
from raytx.storage.postgres.reader_pool import _close_idle, borrowed
from raytx.storage.postgres.url import DatabaseUrl
from raytx.storage.processes import this_process
from raytx.testing.postgres_server import PostgresServer, url_of_all
from signals import send_signal
from silencing_proxy import SilencingProxy, in_background, quick_watcher, result_of, socket_of  # noqa: F401 - a fixture

pytestmark = pytest.mark.usefixtures("quick_watcher")
INQUIRY = b"raytx/inquiry"
WAIT_FOR_LOCK = "SELECT 1 FROM pg_advisory_xact_lock(4242)"
LONG = 8 << 20
ends = pytest.mark.parametrize("drops", [True, False], ids=["dropped", "still on the server"])


@pytest.fixture
def stack():
    with ExitStack() as made:
        made.callback(_close_idle)
        yield made


@pytest.fixture
def proxy(postgres, stack):
    return stack.enter_context(SilencingProxy(socket_of(postgres)))


@pytest.fixture
def role(postgres):
    """A login without privileges, whose sessions assume another role."""
    name = f"r{uuid4().hex}"
    postgres.sql(f"CREATE ROLE {name}_group")
    postgres.sql(f"CREATE ROLE {name} LOGIN IN ROLE {name}_group")
    postgres.sql(f"ALTER ROLE {name} SET role = {name}_group")
    return name


@pytest.fixture
def connect(proxy, role, stack):
    def connect(url="", **options):
        url = url or proxy.postgres_url(user=role)
        connection = PostgresConnection(DatabaseUrl(url, url, "public"), "test", **options)
        return stack.enter_context(closing(connection))

    return connect


@pytest.fixture
def lock(postgres, stack):
    """The connection that holds the lock for which `WAIT_FOR_LOCK` waits."""
    holder = stack.enter_context(psycopg.connect(postgres.url, autocommit=True))
    holder.execute("SELECT pg_advisory_lock(4242)")
    return holder


def await_inquiries(proxy, count=3):
    def asked():
        return sum(INQUIRY in link.greeting and link.is_closed for link in proxy.links)

    before = asked()
    until(lambda: asked() >= before + count)


def assert_lost(work):
    with pytest.raises(psycopg.OperationalError):
        result_of(work)


@ends
@pytest.mark.parametrize("size", [1, LONG], ids=["short", "blocked send"])
def test_a_silent_session_is_given_up_and_loses_its_locks(postgres, proxy, connect, drops, size):
    connection = connect()
    connection.rows("SELECT pg_advisory_lock(77)")
    proxy.silence(drops_sessions=drops)
    assert_lost(lambda: connection.rows("SELECT length(?::bytea)", [bytes(size)]))
    postgres.wait_for("SELECT pg_try_advisory_lock(77)")


def test_silence_in_the_middle_of_a_long_answer(proxy, connect):
    connection = connect()
    (link,) = proxy.links
    link.trigger = b"repeat"
    link.passes_trigger = True
    assert_lost(lambda: connection.rows(f"SELECT repeat('x', {LONG})"))


@pytest.mark.parametrize("trigger", [b"raytx/test", b"pg_backend_pid", b"SET jit"])
def test_silence_while_connecting(proxy, connect, trigger):
    proxy.prepare = lambda link: setattr(link, "trigger", None if proxy.links else trigger)
    assert_lost(partial(connect, connect_timeout="2"))


def test_an_inquiry_that_meets_silence_is_repeated(proxy, connect, monkeypatch):
    monkeypatch.setattr(watcher, "ANSWER_LOOKS_MAX", 20)
    connection = connect()
    proxy.silence(drops_sessions=True)
    proxy.prepare = lambda link: setattr(link, "trigger", None if proxy.links[1:] else b"pg_stat")
    assert_lost(lambda: connection.rows("SELECT 1"))
    assert len(proxy.links) > 2


def test_a_lock_wait_is_kept_until_its_link_falls_silent(proxy, connect, lock):
    kept = connect()
    lost = connect()
    waits = [in_background(partial(one.value, WAIT_FOR_LOCK)) for one in (kept, lost)]
    await_inquiries(proxy)
    proxy.links[1].silence()
    lock.close()
    assert waits[0].result(WAIT_S) == 1
    assert isinstance(waits[1].exception(WAIT_S), psycopg.OperationalError)


def test_a_server_without_a_free_connection_cuts_nothing(postgres, proxy, role, connect, lock):
    postgres.sql(f"ALTER ROLE {role} CONNECTION LIMIT 1")
    wait = in_background(partial(connect().value, WAIT_FOR_LOCK))
    await_inquiries(proxy)
    lock.close()
    assert wait.result(WAIT_S) == 1


@pytest.mark.parametrize(
    ("query", "values"),
    [("SELECT length(?::bytea)", [bytes(1 << 20)]), ("SELECT repeat('x', 1 << 20)", [])],
    ids=["upload", "download"],
)
def test_a_slow_link_is_kept(proxy, connect, monkeypatch, query, values):
    monkeypatch.setattr(watcher, "UPLOAD_BYTES_PER_LOOK", 100)
    monkeypatch.setattr(watcher, "UPLOAD_LOOKS_MAX", 10_000)
    connection = connect()
    proxy.links[0].bytes_per_s = 600_000
    assert connection.rows(query, values)


def test_a_slow_reader_of_a_stream_is_not_waiting_for_the_server(proxy, connect, lock):
    rows = connect().driver.cursor().stream("SELECT generate_series(1, 3)")
    assert next(rows) == (1,)
    wait = in_background(partial(connect().value, WAIT_FOR_LOCK))
    await_inquiries(proxy)
    assert list(rows) == [(2,), (3,)]
    lock.close()
    assert wait.result(WAIT_S) == 1


def test_a_busy_connection_causes_no_inquiry(proxy, connect, monkeypatch):
    monkeypatch.setattr(watcher, "QUIET_LOOKS", 20)
    connection = connect()
    for _ in range(100):
        connection.rows("SELECT pg_sleep(0.015)")
    assert len(proxy.links) == 1


def test_behind_a_pooler_only_the_silent_connection_is_given_up(postgres, proxy, connect, lock):
    with pgbouncer(postgres, postgres.url, pool_mode="session"):
        proxy.target = socket_of(postgres, POOLER_PORT)
        connection = connect()
        wait = in_background(partial(connection.value, WAIT_FOR_LOCK))
        await_inquiries(proxy)
        lock.close()
        assert wait.result(WAIT_S) == 1
        proxy.silence()
        assert_lost(lambda: connection.rows("SELECT 1"))


def test_a_synchronous_commit_is_kept_until_a_hanging_primary_has_a_successor(connect, stack):
    primary = stack.enter_context(PostgresServer(fsync="off"))
    standby = stack.enter_context(PostgresServer(empty=True, fsync="off"))
    standby.follow(primary, synchronous=True)
    connection = connect(url_of_all(primary, standby), connect_timeout="2")
    pid = connection.value("SELECT pg_backend_pid()")
    standby.stop()
    commit = in_background(lambda: connection.script("CREATE TABLE waits ()"))
    primary.wait_for("SELECT bool_or(wait_event = 'SyncRep') FROM pg_stat_activity")
    count = "SELECT sessions FROM pg_stat_database WHERE datname = 'postgres'"
    with psycopg.connect(primary.url, autocommit=True) as observer:
        (before,) = observer.execute(count).fetchone()
        until(lambda: observer.execute(count).fetchone()[0] > before + 4)
    assert not commit.done()

    for process in (psutil.Process(pid), psutil.Process(pid).parent()):
        send_signal(process, signal.SIGSTOP)
        stack.callback(send_signal, process, signal.SIGCONT)
    standby.start()
    standby.promote()
    assert isinstance(commit.exception(WAIT_S), psycopg.OperationalError)


@pytest.fixture
def place(proxy):
    made = place_at(f"{proxy.postgres_url()}?schema=t{uuid4().hex}")
    made.create_stores(["stock"])
    return made


@pytest.mark.parametrize("kind", [Log, Service])
@pytest.mark.parametrize("is_delivered", [True, False], ids=["answer lost", "delivered late"])
def test_a_write_on_a_silent_connection_is_stored_once(proxy, place, kind, is_delivered):
    owner = kind(place)
    with closing(owner.tables):
        written = [owner.write()]
        link = proxy.links[-1]
        link.trigger = b"a marked write"
        link.passes_trigger = is_delivered
        written.append(result_of(partial(owner.write, payload=link.trigger)))
        assert link.trigger is None
        link.resume()
        until(lambda: link.is_closed)
        written.append(owner.write())
        with borrowed(place.url) as connection:
            assert kind.stored(connection) == written


@ends
def test_readers_and_the_presence_connect_again(proxy, place, stack, drops):
    presence = stack.enter_context(closing(Presence(place.url, this_process(), "here:1")))
    presence.look()
    with borrowed(place.url), borrowed(place.url):
        pass
    silenced = proxy.silence(drops_sessions=drops)
    result_of(presence.look)
    assert presence.is_connected()
    assert result_of(place.exists)
    assert len(silenced) == 3


def test_a_reused_descriptor_is_left_alone():
    with ExitStack() as stack:
        old, _, new, peer = map(stack.enter_context, (*socket.socketpair(), *socket.socketpair()))
        watched = DriverSocket(old.fileno())
        os.dup2(new.fileno(), old.fileno())
        watched.shut_down()
        assert not watched.is_open()
        peer.sendall(b"alive")
        assert old.recv(5) == b"alive"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_watches_its_own_connections_only(proxy, connect):
    inherited = connect()
    proxy.prepare = lambda link: setattr(link, "trigger", b"silenced")
    if (child := os.fork()) == 0:
        try:
            own = connect()
            assert_lost(lambda: own.rows("SELECT 'silenced'"))
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    assert inherited.value("SELECT 1") == 1


def test_a_server_may_be_too_busy_to_read_a_large_batch(connect):
    driver = connect(tcp_user_timeout="1500").driver
    batch = [("x" * 100_000, 4 if number == 0 else 0) for number in range(200)]
    driver.cursor().executemany("SELECT length(%s), pg_sleep(%s)", batch)
    with socket.socket(fileno=os.dup(driver.fileno())) as own:
        until(lambda: own.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT), 1_500)


def test_a_slow_login_names_the_setting_that_allows_it():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"postgresql://postgres@127.0.0.1:{silent.getsockname()[1]}/shop?connect_timeout=2"
        with pytest.raises(IndefiniteError, match="raise connect_timeout"):
            place_at(url).exists()
