"""Flows, events, queries and snapshots over HTTP, with a real client of a simulated cluster."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from openapi_spec_validator import validate

from unit.client.market import Market
from unit.serve.api import caller
from unit.serve.served_market import (
    BALANCE,
    BY_KEY,
    KEY,
    PLACE,
    TRANSFER,
    YES,
    market,  # noqa: F401 - a fixture
)


@pytest.fixture
async def http(market: Market) -> AsyncIterator[Any]:
    async with caller(market.client) as found:
        yield found


def refusal(response: Any) -> tuple[int, str, str]:
    return response.status_code, response.json()["code"], response.json().get("field", "")


async def test_a_flow_waits_and_is_approved(http: Any, market: Market) -> None:
    response = await http.post(PLACE, json={}, headers=KEY)
    found = response.json()
    location = response.headers["location"]
    assert response.status_code == 202
    assert found["status"] == "OPEN"
    assert found["key"] == "k"
    assert found["waiting"]["event"] == "approval"
    assert found["waiting"]["item"] == ""
    assert found["waiting"]["since"] < found["waiting"]["until"]
    assert found["results"]["pay"]["payAt"] == "https://pay.example/ann"
    assert (await http.get(location)).json() == found | {"key": None}

    for _ in ("once", "again"):
        response = await http.post(f"{location}/events/approval", json=YES | {"fee": "1.50"})
        assert response.status_code == 202
        assert response.headers["location"] == location
    found = (await http.get(f"{location}?wait=10&until=applied")).json()
    assert (found["status"], found["applied"], found["waiting"]) == ("COMMITTED", True, None)
    assert found["value"] == {"totalFee": "1.50"}


async def test_polling_stops_once_a_request_is_answered(http: Any, market: Market) -> None:
    location = (await http.post(PLACE, json={}, headers=KEY)).headers["location"]
    await http.get(location)
    market.run(6_000)
    before = market.sent.copy()
    market.run(20_000)
    assert market.sent == before
    follower = market.connection.follower
    assert follower.polls == {}
    assert follower.watchers == {}
    assert follower.questions == {}


async def test_each_bad_event_has_its_own_status(http: Any) -> None:
    async def send(url: str = BY_KEY, body: Any = YES) -> tuple[int, str, str]:
        return refusal(await http.post(url, json=body))

    assert await send() == (404, "E_UNKNOWN", "")
    await http.post(PLACE, json={}, headers=KEY)
    assert await send(body={"isApproved": "maybe"}) == (422, "E_INVALID_INPUT", "isApproved")
    assert await send(body=[]) == (422, "E_INVALID_INPUT", "")
    assert await send(f"{BY_KEY}&item=a%0Ab") == (422, "E_INVALID_INPUT", "item")
    assert await send(f"{BY_KEY}&item=a&item=b") == (400, "E_INVALID_INPUT", "item")
    assert await send(f"{BY_KEY}&itme=a") == (400, "E_INVALID_KEY", "key")
    assert await send(f"/v1/transactions/{'0' * 32}/events/approval?itme=a") == (
        400,
        "E_INVALID_INPUT",
        "itme",
    )
    assert await send("/v1/transactions/nonsense/events/approval") == (
        422,
        "E_INVALID_INPUT",
        "transaction",
    )
    assert await send("/v1/transactions/events/cancel?key=k") == (404, "E_UNKNOWN_EVENT", "event")
    assert (await send(body={"isApproved": "x" * 70_000}))[:2] == (413, "E_TOO_LARGE")

    assert (await http.post(BY_KEY, json=YES)).status_code == 202
    assert await send(body={"isApproved": False}) == (409, "E_EVENT_CONFLICT", "")
    await http.get("/v1/transactions?key=k&wait=10")
    assert await send(f"{BY_KEY}&item=a/b") == (410, "E_TOO_LATE", "")


@pytest.mark.parametrize(
    ("body", "field", "meant"),
    [(YES | {"fees": "1.50"}, "fees", "fee"), ({"isAproved": True}, "isAproved", "isApproved")],
)
async def test_an_event_with_a_misspelt_field_is_not_sent(
    http: Any, market: Market, body: Any, field: str, meant: str
) -> None:
    await http.post(PLACE, json={}, headers=KEY)
    response = await http.post(BY_KEY, json=body)
    assert refusal(response) == (422, "E_INVALID_INPUT", field)
    assert response.json()["detail"] == f'event approval: unknown member "{field}": write {meant}'
    assert not market.sent["signals"]
    # A provider's webhook has more fields than the flow needs
    assert (await http.post(BY_KEY, json=YES | {"livemode": False})).status_code == 202


async def test_an_early_event_can_wait_for_its_transaction(http: Any, market: Market) -> None:
    early = asyncio.create_task(http.post(f"{BY_KEY}&wait=60", json=YES))
    while not market.sent["signals"]:
        await asyncio.sleep(0)
    location = (await http.post(PLACE, json={}, headers=KEY)).headers["location"]
    assert (await early).headers["location"] == location


async def test_a_query_sees_the_commit(http: Any) -> None:
    assert (await http.post(TRANSFER, json={"amount": 5}, headers=KEY)).json()["applied"]
    assert (await http.post(BALANCE, json={})).json() == {"balance": -5}


@pytest.mark.parametrize(
    ("url", "body", "expected"),
    [
        (BALANCE, {"account": 1}, (422, "E_INVALID_INPUT", "account")),
        (BALANCE, {"Account": "bob"}, (422, "E_INVALID_INPUT", "Account")),
        (BALANCE, {"account": "secret"}, (422, "PRIVATE", "")),
        ("/v1/services/north/queries/total", {}, (404, "E_INVALID_INPUT", "")),
        ("/v1/services/west/queries/balance", {}, (404, "E_INVALID_INPUT", "")),
        ("/v1/snapshots", {"n": {}}, (422, "E_INVALID_INPUT", "queries")),
        ("/v1/snapshots", {"queries": {}}, (422, "E_INVALID_INPUT", "queries")),
        (
            "/v1/snapshots",
            {"queries": {"n": {"service": "north"}}},
            (422, "E_INVALID_INPUT", "queries.n"),
        ),
        (
            "/v1/snapshots",
            {"queries": {"n": {"service": "north", "query": "balance", "requests": {}}}},
            (422, "E_INVALID_INPUT", "queries.n"),
        ),
        (f"{TRANSFER}?until=later", {}, (400, "E_INVALID_INPUT", "until")),
    ],
)
async def test_a_wrong_request_is_refused(http: Any, url: str, body: Any, expected: Any) -> None:
    assert refusal(await http.post(url, json=body, headers=KEY)) == expected


async def test_a_snapshot_has_answers_and_refusals(http: Any) -> None:
    await http.post(TRANSFER, json={"amount": 5}, headers=KEY)
    queries = {
        "n": {"service": "north", "query": "balance"},
        "s": {"service": "south", "query": "balance", "request": {"account": "ann"}},
        "x": {"service": "south", "query": "balance", "request": {"account": "secret"}},
    }
    found = (await http.post("/v1/snapshots", json={"queries": queries})).json()
    assert found.pop("position") > 0
    assert found == {
        "answers": {"n": {"balance": -5}, "s": {"balance": 5}},
        "refused": {"x": {"code": "PRIVATE", "message": "nobody may see it"}},
    }


async def test_secrets_in_answers_are_redacted(http: Any) -> None:
    hidden = {"accessCode": "[redacted]"}
    assert (await http.post("/v1/services/north/queries/access", json={})).json() == hidden
    queries = {"a": {"service": "north", "query": "access"}}
    assert (await http.post("/v1/snapshots", json={"queries": queries})).json()["answers"] == {
        "a": hidden
    }


@pytest.mark.parametrize(
    "url", [BY_KEY, f"/v1/transactions/{'0' * 32}/events/approval", BALANCE, "/v1/snapshots"]
)
async def test_the_access_rules_apply(market: Market, url: str) -> None:
    async with caller(market.client, token="t" * 32) as http:
        assert (await http.post(url, json=YES)).status_code == 401
    async with caller(market.client, {"Origin": "https://other.example"}) as http:
        assert (await http.post(url, json=YES)).status_code == 403
    assert not market.sent.total()


async def test_openapi_describes_each_event_and_query(http: Any) -> None:
    document = (await http.get("/openapi.json")).json()
    validate(document)

    def model(content: Any) -> str:
        return content["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]

    for path in ("/v1/transactions/{transaction}/events/approval", BY_KEY.partition("?")[0]):
        assert model(document["paths"][path]["post"]["requestBody"]) == "Verdict"
    query = document["paths"][BALANCE]["post"]
    assert model(query["requestBody"]) == "Account"
    assert model(query["responses"]["200"]) == "Balance"
    page = (await http.get("/docs")).text
    assert all(path in page for path in document["paths"])
    assert "/v1/snapshots" in page
