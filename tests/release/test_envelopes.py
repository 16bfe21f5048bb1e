"""Either raytx or a web app's middleware may still be that of release 0.12.0."""

import json
from itertools import pairwise

import httpx2
import psycopg
import pytest

from databases.banks import sql
from polling import WAIT_S
from raytx.actors.runtime.databases.postgres.connection import RECEIPTS_TABLE
from release.envelopes import CALLS, banks_server, result_of, stored
from release.folders import PINNED
from release.open_envelopes import FLOWS, Tap, events_in, result_through
from release.stored_formats import lost
from web_services.web_banks import WebBanksRig

RECORDED = json.loads(stored(PINNED).read_text())
RECORDED_OPEN = json.loads(stored(PINNED, "open_envelopes").read_text())


@pytest.fixture(scope="module")
def server(postgres_installed):
    with banks_server() as started:
        yield started


@pytest.fixture
def rig(server, tmp_path):
    with WebBanksRig(server, tmp_path / "data") as banks:
        yield banks


@pytest.mark.parametrize("name", CALLS)
def test_the_middleware_answers_a_released_envelope_as_before(rig, name):
    then = RECORDED[name]
    envelope, answer = json.loads(then["envelope"]), json.loads(then["answer"])
    sql(rig.east.url, RECEIPTS_TABLE)
    with psycopg.connect(rig.east.url, autocommit=True) as db:
        db.execute("SELECT pg_advisory_lock(%s)", [envelope["claim"]])
        response = httpx2.post(
            f"{rig.site.url}/_raytx/v1",
            content=then["envelope"],
            headers=then["headers"],
            trust_env=False,
        )
        assert (response.headers["raytx-version"], response.headers["raytx-claim"]) == (
            "1",
            str(envelope["claim"]),
        )
        assert lost(answer, with_released_names(response.json(), answer)) == []
        if answer["outcome"] == "prepared":
            assert committed_receipts(db, envelope) == [tuple(envelope["prepare"]["receipt"])]
    assert (rig.balances(1)[0], rig.prepared()[0]) == (then["result"][2], 0)


@pytest.mark.parametrize("name", CALLS)
def test_raytx_sends_the_released_fields_and_understands_a_released_answer(rig, name):
    then = RECORDED[name]
    rig.site.faults.append(lambda deliver: (*deliver()[:2], then["answer"].encode()))
    assert result_of(rig, name) == then["result"]
    before = json.loads(then["envelope"])
    (now,) = rig.site.envelopes
    assert lost(types_of(before), types_of(with_released_names(now, before))) == []
    assert lost(requests_at(rig.site.url, before), now["requests"]) == []


@pytest.mark.parametrize("name", FLOWS)
def test_the_middleware_keeps_a_released_transaction_open_as_before(rig, name):
    then = RECORDED_OPEN[name]
    envelopes = list(map(json.loads, then["envelopes"]))
    sql(rig.east.url, RECEIPTS_TABLE)
    with psycopg.connect(rig.east.url, autocommit=True) as db:
        db.execute("SELECT pg_advisory_lock(%s)", [envelopes[0]["claim"]])
        with httpx2.stream(
            "POST",
            f"{rig.site.url}/_raytx/v1",
            content=then["envelopes"][0],
            headers=then["headers"],
            timeout=WAIT_S,
            trust_env=False,
        ) as response:
            assert lost(then["response_headers"], dict(response.headers)) == []
            events = replayed(db, envelopes, then["rows"], events_in(response.iter_lines()))
        assert (
            lost(
                then["events"], list(map(with_released_names, events, then["events"], strict=False))
            )
            == []
        )
        if events[-1]["outcome"] == "prepared":
            assert committed_receipts(db, envelopes[-1]) == [
                tuple(envelopes[-1]["prepare"]["receipt"])
            ]
    assert (rig.balances(1)[0], rig.prepared()[0]) == (then["result"][2], 0)


@pytest.mark.parametrize("name", FLOWS)
def test_raytx_continues_an_open_transaction_as_released_and_understands_the_released_events(
    rig, name
):
    then = RECORDED_OPEN[name]
    released = iter(then["events"])
    tap = Tap(rig, lambda event: next(released) | {"claim": event["claim"]})
    assert result_through(tap, rig, name) == then["result"]
    for before, now in zip(
        map(json.loads, then["envelopes"]), map(json.loads, tap.envelopes), strict=True
    ):
        assert lost(types_of(before), types_of(with_released_names(now, before))) == []
        assert lost(requests_at(rig.site.url, before), now["requests"]) == []
        # An envelope without `open` is the seal.
        assert ("open" in now, now.get("kept")) == ("open" in before, before.get("kept"))


def replayed(db, envelopes, rows, stream):
    """Deliver each later envelope after the answer to the previous one, then free the last claim. Return all events."""
    events = [next(stream)]
    for (last, envelope), row in zip(pairwise(envelopes), rows, strict=True):
        db.execute(
            "INSERT INTO raytx_receipts SELECT * FROM json_populate_record(NULL::raytx_receipts, %s)",
            [json.dumps(row)],
        )
        db.execute("SELECT pg_advisory_lock(%s)", [envelope["claim"]])
        db.execute("SELECT pg_advisory_unlock(%s)", [last["claim"]])
        events.append(next(stream))
        db.execute("DELETE FROM raytx_receipts WHERE identity = %s", [row["identity"]])
    db.execute("SELECT pg_advisory_unlock_all()")
    return [*events, *stream]


def committed_receipts(db, envelope):
    db.execute(f"COMMIT PREPARED '{envelope['prepare']['name']}'")
    return db.execute(
        "SELECT store, identity, txn, execution::text, number::text FROM raytx_receipts"
    ).fetchall()


def requests_at(url, envelope):
    """The requests of a recorded envelope, with the address that the app has now."""
    return [
        one | {"cookies": one["cookies"] | {"base_url": url}} if "cookies" in one else one
        for one in envelope["requests"]
    ]


def with_released_names(now, before):
    """The two lists of hazards may grow, but must keep the names that they had."""
    return now | {
        field: [name for name in now[field] if name in before[field]]
        for field in ("knows", "refuses")
        if field in before
    }


def types_of(value):
    if isinstance(value, dict):
        return {name: types_of(one) for name, one in value.items()}
    return list(map(types_of, value)) if isinstance(value, list) else type(value)
