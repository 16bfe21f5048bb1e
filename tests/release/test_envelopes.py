"""Either raytx or a web app's middleware may still be that of commit 24ec799 (release 0.5.0)."""

import json

import httpx2
import psycopg
import pytest

from databases.banks import sql
from raytx.actors.runtime.databases.connection import RECEIPTS_TABLE
from release.envelopes import CALLS, banks_server, result_of, stored
from release.stored_formats import lost
from web_services.web_banks import WebBanksRig

RECORDED = json.loads(stored("24ec799").read_text())
pytestmark = pytest.mark.parametrize("name", CALLS)


@pytest.fixture(scope="module")
def server(postgres_installed):
    with banks_server() as started:
        yield started


@pytest.fixture
def rig(server, tmp_path):
    with WebBanksRig(server, tmp_path / "data") as banks:
        yield banks


def test_the_middleware_answers_a_released_envelope_as_before(rig, name):
    then = RECORDED[name]
    envelope, answer = json.loads(then["envelope"]), json.loads(then["answer"])
    sql(rig.east.url, RECEIPTS_TABLE)
    with psycopg.connect(rig.east.url, autocommit=True) as db:
        db.execute("SELECT pg_advisory_lock(%s)", [envelope["claim"]])
        response = httpx2.post(f"{rig.site.url}/_raytx/v1", content=then["envelope"], headers=then["headers"], trust_env=False)
        assert (response.headers["raytx-version"], response.headers["raytx-claim"]) == ("1", str(envelope["claim"]))
        # That release ignores the responses of a refusal.
        if answer["outcome"] == "refused":
            del answer["responses"]
        assert lost(answer, response.json()) == []
        if answer["outcome"] == "prepared":
            db.execute(f"COMMIT PREPARED '{envelope['prepare']['name']}'")
            receipts = db.execute("SELECT store, identity, txn, execution::text, number::text FROM raytx_receipts")
            assert receipts.fetchall() == [tuple(envelope["prepare"]["receipt"])]
    assert (rig.balances(1)[0], rig.prepared()[0]) == (then["result"][2], 0)


def test_raytx_sends_the_released_fields_and_understands_a_released_answer(rig, name):
    then = RECORDED[name]
    rig.site.faults.append(lambda deliver: (*deliver()[:2], then["answer"].encode()))
    assert result_of(rig, name) == then["result"]
    before = json.loads(then["envelope"])
    # Every middleware takes a missing Host from the envelope itself.
    for request in before["requests"]:
        request["headers"] = [header for header in request["headers"] if header[0] != "Host"]
    (now,) = rig.site.envelopes
    assert lost(types_of(before), types_of(now)) == []
    assert lost(before["requests"], now["requests"]) == []


def types_of(value):
    if isinstance(value, dict):
        return {name: types_of(one) for name, one in value.items()}
    return list(map(types_of, value)) if isinstance(value, list) else type(value)
