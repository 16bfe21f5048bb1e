"""Data written by commits 2847c9d, f4e22ed, 24ec799 and 417db3c4 (releases 0.3.0 to 0.6.0) opens on both engines, and its open work finishes."""

from __future__ import annotations

import asyncio
import sys
from contextlib import nullcontext, suppress
from pathlib import Path

import httpx2
import pytest

from app_folders import in_own_folder
from child_processes import ChildProcess
from databases.banks import new_database, sql
from polling import WAIT_S, until
from raytx import Client, DefiniteError, Operator, connect
from raytx.loadgen.chaos.ray_cluster import free_port
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from raytx.testing.postgres_server import PostgresServer
from release.arena import till_site
from release.postgres_dumps import restore
from release.reading import (
    OF_24EC799,
    OF_417DB3C4,
    OF_2847C9D,
    OF_F4E22ED,
    changes,
    contents,
    corrected,
    expected,
    folder,
    raytx,
    unpack,
    wait_until_ended,
)
from release.stadium import BACKLOG
from release.stored_formats import lost
from unit.serve.api import caller

PREPARED = "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()"
# The version, the format of a directory, and the workers
WRITTEN_BY = {
    "cinema": ("0.3.0", 16, {}),
    "festival": ("0.4.0", 18, {"till": 2}),
    "arena": ("0.5.0", 20, {}),
    "stadium": ("0.6.0", 22, {}),
}
SALES = "SELECT string_agg(guest || ' ' || cents, ', ' ORDER BY guest) FROM sales"


@pytest.fixture(scope="module")
def server(postgres_installed):
    with PostgresServer(max_prepared_transactions="64", fsync="off") as started:
        yield started


@pytest.fixture(params=[*OF_2847C9D, *OF_F4E22ED, *OF_24EC799, *OF_417DB3C4])
def name(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def app(name: str) -> str:
    return f"release.{name.removeprefix('sql_')}:app"


@pytest.fixture
def till(name: str, server, monkeypatch: pytest.MonkeyPatch):
    schema, *scripts = expected(name)["till"]
    monkeypatch.setenv("RAYTX_TILL_URL", url := new_database(server, schema))
    for script in scripts:
        sql(url, script)
    assert sql(url, PREPARED) == 2
    with till_site() if name in OF_24EC799 + OF_417DB3C4 else nullcontext("") as address:
        monkeypatch.setenv("RAYTX_TILL_BASE_URL", address)
        yield url


@pytest.fixture
def data(name: str, postgres, tmp_path: Path):
    yield (
        place_at(restore(name, postgres, folder(name))).path
        if name.startswith("sql_")
        else unpack(name, tmp_path)
    )
    postgres.sql(f"DROP SCHEMA IF EXISTS {name} CASCADE")


def test_stored_data_reads_the_same_and_can_be_settled(
    name: str, app: str, data: Path, till: str
) -> None:
    place = place_at(data)
    version, first_format, workers = WRITTEN_BY[name.removeprefix("sql_")]
    assert (data_version(place), place.record().workers) == (
        (version, first_format + place.is_shared),
        workers,
    )
    assert lost(corrected(expected(name)["found"]), contents(data, every=True)) == []
    assert changes(data, app) == expected(name)["changes"]
    raytx(data, "settle")
    assert (sql(till, PREPARED), sql(till, SALES)) == (0, "ann 950, dan 2750")


def test_stored_work_finishes_once(name: str, app: str, data: Path, till: str) -> None:
    with connect(data, app=app, in_process=True) as client:
        until(lambda: sql(till, PREPARED), 0)
        assert client.lookup(key="eve").outcome(WAIT_S).code == "E_TIMEOUT"
        assert (
            client.submit("buy", {"guest": "dan", "seats": 3}, key="dan").outcome(WAIT_S).value
            == "dan paid 2750"
        )
        for guest in ("bob", "cleo"):
            client.signal("friend_comes", guest == "bob", key=guest).answer(WAIT_S)
        if name in OF_F4E22ED:
            finish_confirmed(client, data)
        if name in OF_24EC799:
            finish_started(client)
        if name in OF_417DB3C4:
            finish_backlog(client)
            finish_rewound(client, data)
        wait_until_ended(data, parked_too=True)
        assert client.query("hall", "booked", None).answer() == 9
        assert (
            client.submit("buy", {"guest": "flo", "seats": 12}).outcome(WAIT_S).code
            == "E_TOO_LITTLE"
        )
        assert Operator(client).close_loss(who="ann") or name not in OF_F4E22ED
    assert sql(till, SALES) == "ann 950, bob 2750, cleo 1850, dan 2750"
    assert raytx(data, "audit")["ok"]


@pytest.mark.needs_ray
@pytest.mark.parametrize("name", ["sql_stadium"])
def test_a_replica_finishes_stored_work_and_has_the_released_routes(
    app: str, data: Path, till: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAYTX_METRICS_TOKEN", "secret")
    url, address = place_at(data).data, f"127.0.0.1:{free_port('127.0.0.1')}"
    up = [
        sys.executable,
        "-m",
        "raytx.cli.main",
        "up",
        "--foreground",
        "--data",
        url,
        "--app",
        app,
        "--listen",
        address,
    ]
    in_own_folder(app, tmp_path, monkeypatch)
    with ChildProcess(up, cwd=tmp_path) as replica:
        until(lambda: replica.poll() is not None or page(address, "/ready") == (200, "active"))
        assert replica.poll() is None
        with connect(url, start=False) as client:
            finish_backlog(client)
            finish_rewound(client, data)
        assert [page(address, path)[0] for path in ("/live", "/metrics")] == [200, 403]
        until(
            lambda: "raytx_standbys" in page(address, "/metrics", Authorization="Bearer secret")[1]
        )
        replica.terminate()
    assert (replica.returncode, sql(till, PREPARED), sql(till, SALES)) == (
        0,
        0,
        "ann 950, dan 2750",
    )


def page(address: str, path: str, **headers: str) -> tuple[int, str] | None:
    with suppress(httpx2.TransportError):
        # Without `verify=False`, every poll would load the system's certificates.
        response = httpx2.get(
            f"http://{address}{path}",
            headers=headers,
            timeout=WAIT_S,
            trust_env=False,
            verify=False,
        )
        return response.status_code, response.text.strip()
    return None


def finish_confirmed(client: Client, data: Path) -> None:
    """Neither sleeper needs another confirmation, and the served one cannot be cancelled."""
    with pytest.raises(DefiniteError, match="E_TOO_LATE"):
        client.cancel(key="pledge").outcome(WAIT_S)
    for key, results in (("pledge", {"charge": 500}), ("renewal", {"next": 2, "charge": 2})):
        client.signal("confirmed", {"name": "ada"}, key=key).answer(WAIT_S)
        outcome = client.lookup(key=key).applied().answer(WAIT_S)
        assert outcome.results == results
    steps = raytx(data, "show", outcome.transaction)["steps"]
    assert {step["step"]: step["state"] for step in steps} == {
        "next": "COMMITTED",
        "charge": "ROLLED_BACK",
        "charge.r1": "COMMITTED",
    }


def finish_started(client: Client) -> None:
    """The parked order has kept its invoice number, and the route for starts knows the key of the other order."""
    assert client.lookup(key="season").outcome(WAIT_S).value == [1, 2]
    outcome = client.lookup(key="started").outcome(WAIT_S)
    assert outcome.results == {"next": 3}
    again = asyncio.run(
        caller(client).post(
            "/v1/flows/sell/starts", json={"name": "jo"}, headers={"Idempotency-Key": "started"}
        )
    )
    assert (again.status_code, again.json()["transaction"]) == (202, outcome.transaction)


def finish_backlog(client: Client) -> None:
    """The parked order has kept its invoice number. Its waiter and the backlog take each later number once."""
    assert client.lookup(key="season").outcome(WAIT_S).value == [1, 2]
    numbers = [
        client.lookup(key=key).outcome(WAIT_S).results["next"] for key in ("waiter", *BACKLOG)
    ]
    assert sorted(numbers) == list(range(3, 4 + len(BACKLOG)))


def finish_rewound(client: Client, data: Path) -> None:
    """The deadlock's victim commits only its second run, so each desk has been used twice."""
    client.signal("confirmed", {"first": "b", "second": "a"}, key="ba").answer(WAIT_S)
    outcome = client.lookup(key="ba").applied().answer(WAIT_S)
    assert outcome.results == {"leave": 2, "carry": 2, "enter": 2}
    states = dict.fromkeys(("leave", "carry"), "ROLLED_BACK") | dict.fromkeys(
        ("leave.r1", "carry.r1", "enter"), "COMMITTED"
    )
    assert {
        step["step"]: step["state"] for step in raytx(data, "show", outcome.transaction)["steps"]
    } == states
