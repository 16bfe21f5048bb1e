"""Data written by commit 9ee530c opens on both engines, and its chain, children and signals finish."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path

import pytest
from starlette.testclient import TestClient

from polling import WAIT_S
from raytx import App, Client, DefiniteError, Operator, connect
from raytx.orchestrator.storage.engines import place_at
from raytx.serve import create_app
from release import club
from release.club import Member, rower, season
from release.postgres_dumps import restore
from release.reading import OF_9EE530C, contents, corrected, expected, folder, raytx, unpack, wait_until_ended
from release.stored_formats import lost

TICKS = ["season/2026-03-29T01:00:00Z", "season/2026-03-29T11:30:00Z"]


@pytest.fixture(params=OF_9EE530C)
def name(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def data(name: str, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    if name == "club":
        yield unpack(name, tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore(name, server, folder(name))).path
    server.sql(f"DROP SCHEMA {name} CASCADE")


def test_the_data_holds_a_chain_open_children_and_undelivered_steps(name: str) -> None:
    rows = expected(name)["found"]["transactions"]
    assert {row["key"]: "asleep" if row["sleeping"] else row["state"] for row in rows} == {
        **dict.fromkeys(("erased", "parent", "started saga", "signal", *TICKS), "committed"),
        **dict.fromkeys(("first", "second", "inviter", "open signal"), "committing"),
        **dict.fromkeys(("open flow", "delayed flow", "delayed saga"), "asleep"),
        "open saga": "preparing",
    }


def test_stored_data_reads_the_same_as_in_the_old_release(name: str, data: Path) -> None:
    assert lost(corrected(expected(name)["found"]), contents(data, every=True)) == []


def test_stored_ticks_keep_their_keys() -> None:
    ticks = season.ticks_after(int(datetime(2026, 3, 1, tzinfo=UTC).timestamp()) * 1_000)
    assert [season.key_of(tick_ms) for tick_ms in islice(ticks, 2)] == TICKS


def test_the_upgrade_learns_to_tell_the_stored_lambdas_apart(data: Path) -> None:
    connect(data, app="release.club:app", in_process=True).close()
    swapped = club.MigratedCounter("dues")
    swapped.state_migrations = [swapped.state_migrations[position] for position in (0, 2, 1, 3, 4)]
    with pytest.raises(DefiniteError, match=r"<lambda> as state_migrations\[1\], but this code has moved it to \[2\]"):
        connect(data, app=App(services=[swapped, club.boats, club.post], sagas=club.SAGAS), in_process=True)


def count(client: Client, service: str, query: str, member: str = "") -> int:
    return client.query(service, query, Member(name=member)).answer()["count"]


def test_stored_work_finishes_and_nothing_runs_twice(data: Path) -> None:
    with connect(data, app="release.club:app", in_process=True) as client:
        assert Operator(client).resume(saga="invitation", who="ann")
        late = client.submit("crew", Member(name="fay"), key="late crew")
        late.accepted().answer(WAIT_S)
        for key in ("open flow", "late crew"):
            client.signal(rower, Member(name="gus"), key=key, item="gus").answer(WAIT_S)
        wait_until_ended(data, parked_too=True)
        assert client.submit("crew", Member(name="bob"), key="open flow").outcome(WAIT_S).value == ["dan", "gus"]
        assert sorted(late.outcome(WAIT_S).value) == ["eve", "gus"]
        paid = [client.submit("pay", Member(name=member), key=key).outcome(WAIT_S).value for member, key in (
            ("first", "first"), ("second", "second"), ("bob", "delayed flow"))]
        assert (paid, count(client, "dues", "count"), count(client, "boats", "count")) == ([1_001, 1_002, 1_003], 1_003, 4)
        for member in ("bob", "later", "cleo", "2026 02:00", "2026 12:30"):
            assert count(client, "post", "letters", member) == 1, member
        assert count(client, "post", "letters", "far") == client.lookup(key="open saga").outcome(WAIT_S).committed
        with TestClient(create_app(client), base_url="http://127.0.0.1") as http:
            search = "/v1/transactions/search?label=member={}&state=committed&limit=1".format
            page = http.get(search("bob")).json()
            following = http.get(f"{search('bob')}&after={page['next']}").json()
            assert {one["key"] for one in page["transactions"] + following["transactions"]} == {"started saga", "delayed flow"}
            assert http.get(f"{search('erased')}&saga=pay").json()["transactions"] == []
    assert raytx(data, "audit")["ok"]
