"""A stop of `raytx up --in-process` leaves nothing behind, or says what it has left."""

import signal
from itertools import count
from pathlib import Path

import pytest

from polling import until
from raytx import connect
from raytx.testing.postgres_server import PostgresServer
from signals import send_signal
from silencing_proxy import SilencingProxy, socket_of

APP = Path(__file__).with_name("receipts_app.py")
LISTEN = ("--listen", "127.0.0.1:0")
CUSTOMERS = 30


@pytest.fixture
def server(postgres_installed):
    with PostgresServer(max_prepared_transactions="64", fsync="off") as started:
        started.sql("CREATE TABLE orders (number int PRIMARY KEY)")
        yield started


@pytest.fixture
def url(server, tmp_path, monkeypatch):
    """The server, 10 ms away."""
    with SilencingProxy(socket_of(server)) as proxy:
        proxy.prepare = lambda link: setattr(link, "one_way_s", 0.005)
        monkeypatch.setenv("RAYTX_SITE_URL", proxy.postgres_url())
        monkeypatch.setenv("FOLDER", str(tmp_path))
        yield proxy.postgres_url()


def receipts_in(folder):
    return {int(file.stem) for file in folder.glob("*.receipt")}


@pytest.mark.parametrize("commits_last", ["", "1"], ids=["prepared", "commits last"])
@pytest.mark.parametrize("instances", [0, 1, 2], ids=["alone", "listening", "with a standby"])
def test_one_signal_leaves_no_locked_row_and_loses_no_callback(  # noqa: PLR0917 - fixtures
    up, url, server, tmp_path, instances, commits_last
):
    options = LISTEN if instances else ()
    runs = [up(url, *options, COMMITS_LAST=commits_last) for _ in range(max(instances, 1))]
    numbers = count()
    handles = []

    def keep_ordering_until(is_done):
        def order():
            handles[:] = [handle for handle in handles if not handle.done()]
            handles.extend(
                client.submit("buy", next(numbers)) for _ in range(CUSTOMERS - len(handles))
            )
            return is_done()

        until(order)

    with connect(url, start=False) as client:
        for running in runs:
            wanted = len(receipts_in(tmp_path)) + CUSTOMERS
            keep_ordering_until(lambda wanted=wanted: len(receipts_in(tmp_path)) > wanted)
            send_signal(running.process, signal.SIGTERM)
            keep_ordering_until(lambda running=running: running.process.poll() is not None)
            assert running.exit_code() == 0
            assert running.events("stop_overdue") == []
        for handle in handles:
            client.abandon(handle)
    assert server.sql("SELECT count(*) FROM pg_prepared_xacts") == 0
    assert receipts_in(tmp_path) == set(server.sql("SELECT array_agg(number) FROM orders"))


@pytest.mark.parametrize("options", [(), LISTEN], ids=["alone", "listening"])
def test_a_hurried_stop_says_what_it_leaves(up, url, tmp_path, options):
    (tmp_path / "hangs").touch()
    running = up(url, *options, COMMITS_LAST="")
    with connect(url, start=False) as client:
        client.start("buy", 1, key="first")
        until(lambda: receipts_in(tmp_path))

    def stop():
        send_signal(running.process, signal.SIGTERM)
        return running.process.poll() is not None

    until(stop)
    assert running.exit_code() == 0
    (event,) = running.events("stop_hurried")
    assert "on_commit callbacks site loses: 1;" in event["message"]
    assert "raytx settle" in event["message"]
