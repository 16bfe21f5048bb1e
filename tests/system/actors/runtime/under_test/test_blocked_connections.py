"""The app's code cannot connect to anything in a scenario or a contract check."""

from __future__ import annotations

import socket
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from raytx import State, Tx
from raytx.actors.runtime.under_test import blocked_connections
from raytx.actors.runtime.under_test.blocked_connections import blocked_in_thread
from raytx.errors import OutsideCall
from raytx.testing import check_app, given
from unit.testing.parcels import Carrier, Parcel, app_of


@pytest.fixture
def connect():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield lambda: socket.create_connection(server.getsockname()).close()


async def book(tx: Tx, parcel: Parcel) -> None:
    await tx.step("post.book", parcel)


@pytest.mark.parametrize(
    "check", [check_app, lambda app: given(app).submitted("send", {"to": "Cork"}).run()]
)
def test_a_synchronous_handler_cannot_connect(check, connect) -> None:
    class Calling(Carrier):
        def commit_book(self, state: State, request: Parcel, result: Parcel) -> None:
            connect()

    with pytest.raises(OutsideCall, match=r"connects to '127\.0\.0\.1'"):
        check(app_of(book, Calling("post")))
    connect()


def test_other_threads_may_connect_during_a_simulation(connect) -> None:
    with blocked_in_thread(), ThreadPoolExecutor(1) as pool:
        pool.submit(connect).result()
        with blocked_in_thread():
            pass
        with pytest.raises(OutsideCall):
            connect()


def test_psycopg2_cannot_connect(monkeypatch) -> None:
    driver = SimpleNamespace(_connect=lambda dsn: dsn)
    monkeypatch.setitem(sys.modules, "psycopg2", driver)
    blocked_connections._guard_psycopg2()
    assert driver._connect("password=secret") == "password=secret"
    with blocked_in_thread(), pytest.raises(OutsideCall, match="psycopg2") as raised:
        driver._connect("password=secret")
    assert "secret" not in str(raised.value)


def test_several_threads_can_install_trace_functions_at_once() -> None:
    def install(_):
        for _ in range(20_000):
            sys.settrace(None)

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with blocked_in_thread(), ThreadPoolExecutor(4) as pool:
            errors = [done.exception() for done in [pool.submit(install, at) for at in range(4)]]
    finally:
        sys.setswitchinterval(interval_s)
    assert errors == [None] * 4


def test_the_arguments_of_other_events_are_not_kept() -> None:
    with blocked_in_thread():
        argument = set()
        sys.audit("example.event", argument)
    reference = weakref.ref(argument)
    del argument
    assert reference() is None
