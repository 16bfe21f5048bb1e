"""Data written by commit 2847c9d (release 0.3.0) opens on both engines, and its attempts and prepared transactions finish."""

from __future__ import annotations

from pathlib import Path

import pytest

from databases.banks import new_database, sql
from polling import until
from raytx import connect
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.formats import data_version
from raytx.testing.postgres_server import PostgresServer
from release.postgres_dumps import restore
from release.reading import OF_2847C9D, changes, contents, expected, folder, raytx, unpack, wait_until_ended
from release.stored_formats import WAIT_S, lost

APP = "release.cinema:app"
PREPARED = "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()"
SALES = "SELECT string_agg(guest || ' ' || cents, ', ' ORDER BY guest) FROM sales"


@pytest.fixture(scope="module")
def server(postgres_installed):
    with PostgresServer(max_prepared_transactions="64", fsync="off") as started:
        yield started


@pytest.fixture(params=OF_2847C9D)
def name(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def till(name: str, server, monkeypatch: pytest.MonkeyPatch) -> str:
    schema, *scripts = expected(name)["till"]
    monkeypatch.setenv("RAYTX_TILL_URL", url := new_database(server, schema))
    for script in scripts:
        sql(url, script)
    assert sql(url, PREPARED) == 2
    return url


@pytest.fixture
def data(name: str, postgres, tmp_path: Path):
    yield unpack(name, tmp_path) if name == "cinema" else place_at(restore(name, postgres, folder(name))).path
    postgres.sql(f"DROP SCHEMA IF EXISTS {name} CASCADE")


def test_stored_data_reads_the_same_and_can_be_settled(name: str, data: Path, till: str) -> None:
    place = place_at(data)
    assert data_version(place) == ("0.3.0", 17 if place.is_shared else 16)
    assert lost(expected(name)["found"], contents(data, every=True)) == []
    assert changes(data, APP) == expected(name)["changes"]
    raytx(data, "settle")
    assert (sql(till, PREPARED), sql(till, SALES)) == (0, "ann 950, dan 2750")


def test_stored_work_finishes_once(data: Path, till: str) -> None:
    with connect(data, app=APP, in_process=True) as client:
        until(lambda: sql(till, PREPARED), 0)
        assert client.lookup(key="eve").outcome(WAIT_S).code == "E_TIMEOUT"
        assert client.submit("buy", {"guest": "dan", "seats": 3}, key="dan").outcome(WAIT_S).value == "dan paid 2750"
        for guest in ("bob", "cleo"):
            client.signal("friend_comes", guest == "bob", key=guest).answer(WAIT_S)
        wait_until_ended(data, parked_too=True)
        assert client.query("hall", "booked", None).answer() == 9
        assert client.submit("buy", {"guest": "flo", "seats": 12}).outcome(WAIT_S).code == "E_TOO_LITTLE"
    assert sql(till, SALES) == "ann 950, bob 2750, cleo 1850, dan 2750"
    assert raytx(data, "audit")["ok"]
