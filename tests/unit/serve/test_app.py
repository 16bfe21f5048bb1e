"""Requests that succeed, and the contents of their responses."""

from __future__ import annotations

import asyncio

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from integration.shop import order
from raytx.client.handle import Outcome, OutcomeKind
from raytx.definitions.definition import encode_plain
from raytx.errors import (
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    OverloadedError,
    RefusedForNowError,
)
from raytx.serve import app as app_module
from raytx.serve.app import create_app
from raytx.wire.messages import StepResult
from unit.serve.api import COMMITTED, ID, OPEN_INPUT, OPEN_ORDER, ORDERS, caller

KEY = {"Idempotency-Key": "order-1"}


async def test_a_submit_returns_the_outcome(client):
    results = (StepResult("pay", encode_plain({"left_minor": 5})),)
    client.answer = Outcome(ID, "order-1", OutcomeKind.COMMITTED, encoded=results)
    data = order("order-1")
    answer = await caller(client).post(ORDERS, json=data, headers=KEY)
    assert answer.status_code == 201
    assert answer.headers["location"] == f"/v1/transactions/{ID}"
    assert answer.headers["content-type"] == "application/json"
    assert answer.json() == {
        "transaction": ID,
        "status": "COMMITTED",
        "key": "order-1",
        "results": {"pay": {"left_minor": 5}},
        # The shop has no such step, so no model can write its result.
        "reformatted": ["results.pay"],
        "results_missing": False,
        "code": "",
        "message": "",
        "service": "",
        "step": "",
        "attempts": 0,
        "applied": True,
        "value": None,
        "waiting": None,
    }
    assert client.asked == [
        (
            "submit",
            {
                "saga": "place_order",
                "data": data,
                "key": "order-1",
                "deadline_ms": None,
                "traceparent": None,
                "at": None,
            },
        )
    ]


async def test_an_abort_is_a_normal_response_and_not_an_error(client):
    client.answer = Outcome(ID, "order-1", OutcomeKind.ABORTED, "OUT_OF_STOCK", "short by 2")
    answer = await caller(client).post(ORDERS, json=order(), headers=KEY)
    assert answer.status_code == 200
    assert answer.json()["status"] == "ABORTED"
    assert answer.json()["code"] == "OUT_OF_STOCK"


async def test_a_transaction_still_open_after_the_wait_gets_202(client):
    client.answer = None
    headers = {"Idempotency-Key": "open-1", "Prefer": "respond-async"}
    answer = await caller(client).post(ORDERS, json=OPEN_INPUT, headers=headers)
    assert answer.status_code == 202
    assert answer.headers["location"] == f"/v1/transactions/{OPEN_ORDER.transaction}"
    assert answer.json()["status"] == "OPEN"
    assert len(client.abandoned) == 1
    found = await caller(client).get(answer.headers["location"])
    assert found.status_code == 200
    assert found.json()["status"] == "OPEN"


async def test_a_different_input_is_refused_for_the_key_of_an_open_transaction(client):
    client.answer = None
    headers = {"Idempotency-Key": "open-1"}
    answer = asyncio.create_task(
        caller(client).post(f"{ORDERS}?wait=0", json=order("open-2"), headers=headers)
    )
    # Wait long enough for the log to be read.
    await asyncio.sleep(0.2)
    assert not answer.done()
    client.handles[0].settle(None, DefiniteError(ErrorCode.KEY_CONFLICT, "another input"))
    assert (await answer).status_code == 409


async def test_a_cancel_continues_after_its_wait_times_out(client):
    client.answer = None
    answer = await caller(client).post("/v1/transactions/cancel?key=open-1&wait=0")
    assert answer.status_code == 200
    assert answer.json()["status"] == "OPEN"
    assert client.abandoned == []


async def test_a_silent_deployment_is_reported_as_unreachable(client, monkeypatch):
    monkeypatch.setattr(app_module, "ANSWER_S_MAX", 0.05)
    client.answer = None
    answer = await caller(client).post(f"{ORDERS}?wait=0", json=order(), headers=KEY)
    assert answer.status_code == 503
    assert answer.json()["code"] == "E_UNREACHABLE"
    assert "same key" not in answer.json()["detail"]
    assert int(answer.headers["retry-after"]) >= 1


@pytest.mark.parametrize(
    ("method", "path", "asked"),
    [
        ("GET", f"/v1/transactions/{ID}", ("lookup", {"transaction": ID})),
        ("GET", "/v1/transactions?key=a%2Fb%20%C3%A4", ("lookup", {"key": "a/b ä"})),
        ("POST", f"/v1/transactions/{ID}/cancel", ("cancel", {"transaction": ID})),
        ("POST", "/v1/transactions/cancel?key=order-1", ("cancel", {"key": "order-1"})),
    ],
)
async def test_a_transaction_can_be_looked_up_and_cancelled(client, method, path, asked):
    answer = await caller(client).request(method, path)
    assert answer.status_code == 200
    assert answer.json()["status"] == "COMMITTED"
    assert client.asked == [asked]


@pytest.mark.parametrize(
    ("error", "status", "retry_after"),
    [
        (OverloadedError("full", 1_200), 429, "2"),
        (RefusedForNowError(ErrorCode.UNAVAILABLE, "payment is down", 800), 503, "1"),
        (RefusedForNowError(ErrorCode.PAUSED, "by ann", 5_000), 503, "5"),
        (RefusedForNowError(ErrorCode.DRAINING, "stops", 100), 503, "1"),
        (DefiniteError(ErrorCode.DISK_FULL, "full"), 503, "1"),
        (IndefiniteError(ErrorCode.UNREACHABLE, "gone"), 503, "1"),
        (DefiniteError(ErrorCode.KEY_CONFLICT, "another input"), 409, None),
        (DefiniteError(ErrorCode.UNKNOWN, "no such transaction"), 404, None),
        (DefiniteError(ErrorCode.STORE_REFUSED, "damaged"), 500, None),
    ],
)
async def test_refusals_are_problem_documents(client, error, status, retry_after):
    client.answer = error
    answer = await caller(client).post(ORDERS, json=order(), headers=KEY)
    assert answer.status_code == status
    assert answer.headers["content-type"] == "application/problem+json"
    assert answer.headers.get("retry-after") == retry_after
    problem = answer.json()
    assert problem["status"] == status
    assert problem["code"] == error.code
    assert problem["detail"] == error.message
    assert problem["remedy"]


async def test_server_shutdown_ends_all_waits(client):
    client.answer = None
    api = create_app(client)
    async with caller(client) as http:
        http._transport.app = api
        waiting = asyncio.create_task(
            http.post(f"{ORDERS}?wait=60", json=OPEN_INPUT, headers={"Idempotency-Key": "open-1"})
        )
        while not client.asked:
            await asyncio.sleep(0.001)
        api.state.end_waits()
        async with asyncio.timeout(5):
            assert (await waiting).status_code == 202


async def test_a_mounted_api_links_to_its_own_urls(client):
    async with caller(client) as http:
        http._transport.app = Starlette(routes=[Mount("/shop", create_app(client))])
        answer = await http.post(f"/shop{ORDERS}", json=order(), headers=KEY)
        assert answer.headers["location"] == f"/shop/v1/transactions/{ID}"
        assert (await http.get(answer.headers["location"])).json()["transaction"] == ID
        assert (await http.get("/shop/openapi.json")).json()["servers"] == [{"url": "/shop"}]


async def test_a_bug_is_logged_without_the_body(client, caplog):
    def broken(*_, **__):
        raise LookupError("tok_canary is not there")

    client.submit = broken
    answer = await caller(client).post(ORDERS, json=order(), headers=KEY)
    assert answer.status_code == 500
    assert "LookupError" in caplog.text
    assert "tok_" not in caplog.text + answer.text


async def test_responses_contain_no_secrets(client):
    results = (StepResult("pay", encode_plain({"pin": __import__("pydantic").SecretStr("1234")})),)
    client.answer = Outcome(ID, "order-1", OutcomeKind.COMMITTED, encoded=results)
    answer = await caller(client).get(f"/v1/transactions/{ID}")
    assert answer.json()["results"] == {"pay": {"pin": "[redacted]"}}


async def test_the_fake_client_gives_the_outcome_that_the_tests_expect():
    assert COMMITTED.committed
