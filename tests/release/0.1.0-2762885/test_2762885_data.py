"""Data written by commit 2762885 opens on both engines, and its sleeping flows finish."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from release.postgres_dumps import with_needs

from polling import WAIT_S
from raytx import connect
from raytx.storage.engines import place_at
from raytx.storage.sql_tables import load_lock_rows
from raytx.storage.tables import is_whole_lock
from release import gallery_orders
from release.gallery import EVENT_DETAILS, Receipt
from release.postgres_dumps import restore
from release.reading import OF_2762885, contents, expected, folder, raytx, unpack
from release.stored_formats import lost

SEEN = {
    "failed_gather": "fallback ann gift",
    "timeout_beside_refusal": "after-E_TIMEOUT ann gift",
    "refusal": "SOLD_OUT reserve second-choice ann gift",
    "step_timeout": "E_TIMEOUT ann gift",
    "branches": "school-ada-0+school-ada-1+school-ada-2 school-bo-0 school-cy-0+school-cy-1 school ann gift",
    "shared_context": "di-left+ed-right ed-left+ed-right ed-last ann gift",
    "early_event": "ann early gift",
    "wait_timeout": "E_WAIT_TIMEOUT reminder ann gift",
    "one_event_twice": "once once ann gift",
    "items": "first second ann gift",
    "timer": "drying True gift",
    "parked": "kept paid gift",
    "locked": "sunrise gift",
    "values": "paid ann",
}


@pytest.fixture(params=with_needs(OF_2762885))
def name(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def data(name: str, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    if name == "gallery":
        yield unpack(name, tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore(name, server, folder(name))).path
    server.sql(f"DROP SCHEMA {name} CASCADE")


def test_the_data_holds_sleepers_an_abandoned_hold_and_a_parked_flow(name: str) -> None:
    found = expected(name)["found"]
    rows, shown = ({one["key"]: one for one in found[part]} for part in ("transactions", "shown"))
    assert {key for key, row in rows.items() if row["sleeping"]} == {
        *gallery_orders.AWAIT_APPROVAL,
        "timer",
    }
    assert (rows["parked"]["parked"], rows["locked"]["state"]) == (True, "committing")
    assert [step["state"] for step in shown["failed_gather"]["steps"]] == [
        "PREPARED",
        "REFUSED",
        "PREPARED",
    ]
    assert [stage["wait"]["item"] for stage in shown["one_event_twice"]["flow"]["stages"]] == [
        "deposit",
        "deposit",
        "",
    ]


def test_stored_flows_replay_and_finish_as_they_did_in_the_old_release(name: str, data: Path) -> None:
    then = expected(name)
    with connect(data, app="release.gallery:app", in_process=True) as client:
        answers = gallery_orders.finish(client, data)
        values = {
            key: gallery_orders.submit(client, key).outcome(WAIT_S).value
            for key in gallery_orders.KEYS
        }
        again = client.submit("sell", {"story": "locked"}).outcome(WAIT_S)
    assert {key: " ".join(value.seen) for key, value in values.items()} == SEEN
    assert values["values"] == Receipt(seen=["paid", "ann"], details=EVENT_DETAILS)
    assert (again.code, again.message) == ("TAKEN", "sunrise is taken")
    # That release ignored the aliases of a value with a union and a decimal
    assert lost(then["answers"], answers) == ["/values/body/value/details/buyer_name is gone"]
    assert answers["values"]["body"]["value"]["details"]["buyerName"] == "Zoë"
    # Nothing is still held, and no abandoned step has committed
    assert answers["query"] == then["answers"]["query"]
    audit = raytx(data, "audit")
    assert (audit["ok"], audit["committed"]) == (True, len(SEEN))


def test_stored_data_reads_the_same_as_in_the_old_release(name: str, data: Path) -> None:
    assert lost(expected(name)["found"], contents(data, every=True)) == []
    with closing(place_at(data).read_service("originals")) as originals:
        (row,) = load_lock_rows(originals)
    assert (row[1], is_whole_lock(row)) == ("take", True)
