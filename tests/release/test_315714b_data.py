"""Data written by commit 315714b (release 0.2.0) opens on both engines, and its open work finishes with the same provider keys."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from starlette.testclient import TestClient

from polling import WAIT_S
from raytx import Client, DefiniteError, connect
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.formats import data_version
from raytx.orchestrator.wire.records import DEFERRED_STAGE
from raytx.serve import create_app
from release.postgres_dumps import restore
from release.reading import OF_315714B, changes, contents, corrected, expected, folder, raytx, unpack, wait_until_ended
from release.stored_formats import lost

APP = "release.campsite:app"
SLEEPERS = {"bob": "bob", "cleo": "cleo", "sleeping child": "dan"}


@pytest.fixture(params=OF_315714B)
def name(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def data(name: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setenv("CAMPSITE_CALLS", str(tmp_path / "calls"))
    if name == "campsite":
        yield unpack(name, tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore(name, server, folder(name))).path
    server.sql(f"DROP SCHEMA {name} CASCADE")


def edited_app(name: str, old: str, new: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    (tmp_path / f"{name}.py").write_text(Path(__file__).with_name("campsite.py").read_text().replace(old, new))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, name, raising=False)
    return f"{name}:app"


@pytest.fixture(params=["unchanged", "new fields"])
def app(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    added = "class Model(BaseModel):\n    gift_note: str = ''\n    extra_days: list[float] = []\n"
    return APP if request.param == "unchanged" else edited_app("grown_campsite", "class Model(BaseModel):\n", added, tmp_path, monkeypatch)


def test_a_refusal_names_the_held_step_and_its_field(data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    app = edited_app("changed_campsite", "item_count: int = 0", "item_count: int = 1", tmp_path, monkeypatch)
    with pytest.raises(DefiniteError, match=r"request for stoves .*: field 'items.1.item_count' differs"):
        connect(data, app=app, in_process=True)


def test_stored_data_reads_the_same_as_in_the_old_release(name: str, data: Path) -> None:
    place = place_at(data)
    assert data_version(place) == ("0.2.0", 13 if place.is_shared else 12)
    assert lost(corrected(expected(name)["found"]), contents(data, every=True)) == []
    assert changes(data, APP) == expected(name)["changes"]
    with closing(place.read_log()) as log, closing(StoreReader(place.read_service("tents"))) as tents:
        assert log.value("SELECT count(*) FROM sleepers WHERE stage = ?", (DEFERRED_STAGE,)) == 4
        # Neither the three holds nor the carried vote are applied
        assert dict(tents.state().items()) == {"stock": 8, "hired/ann": 2}


def test_stored_work_finishes_once_and_keeps_its_provider_keys(name: str, data: Path, app: str, tmp_path: Path) -> None:
    with connect(data, app=app, in_process=True) as client:
        assert count(client, "tents", "free") == 102
        for key, guest in SLEEPERS.items():
            handle = client.submit("stay", {"guestName": guest, "items": [{"itemCount": 2}]}, key=key)
            assert handle.waiting().answer(WAIT_S)
            for event in ("arrived", "left"):
                client.signal(event, {"itemCount": 1}, key=key).answer(WAIT_S)
            assert handle.outcome(WAIT_S).value["amount_minor"] == 1_250
        wait_until_ended(data, parked_too=True)
        assert [count(client, *query) for query in (("tents", "free"), ("stoves", "free"), ("mail", "sent"))] == [102, 106, 8]
        check_feed(client, expected(name)["changes"])
    check_keys(name, [json.loads(line) for line in (tmp_path / "calls").read_text().splitlines()])
    assert raytx(data, "audit")["ok"]


def count(client: Client, service: str, query: str) -> int:
    return client.query(service, query, {}).answer()["item_count"]


def check_feed(client: Client, before: list[dict]) -> None:
    """The old commits read as they did, and their last position leads to the new ones."""
    with TestClient(create_app(client), base_url="http://127.0.0.1") as http:
        assert http.get(f"/v1/changes?limit={len(before)}").json()["changes"] == before
        page = http.get(f"/v1/changes?after={before[-1]['position']}&wait=1").json()
    assert page.keys() >= {"position", "more"}
    assert {one["key"].partition("/")[0] for one in page["changes"]} == {*SLEEPERS, "calling child", "delayed child", "rent"}


def check_keys(name: str, calls: list[list[str]]) -> None:
    """Open work repeats its prepares with the keys that the bank has seen, and commits what it has prepared."""
    ids = {row["key"].partition("/")[0]: row["transaction"] for row in expected(name)["found"]["transactions"]}
    for key in ("calling child", "rent", *SLEEPERS):
        before, after = ({tuple(one[1:]) for one in some if one[0] == ids[key]} for some in (expected(name)["calls"], calls))
        assert after - before == {("commit", step, f"{step}-commit") for _, step, _ in before}
        assert len(after) == (1 if key in SLEEPERS else 3)
    delayed = ids["delayed child"]
    assert {one[2] for one in calls if one[0] == delayed} == {f"{delayed}-deposit", f"{delayed}-charge"}
