"""The routes of `raytx serve` answer as they did at commit bc56c65; the tests of later releases' data cover the later routes."""

from __future__ import annotations

from typing import Any

import pytest

from integration.shop import order
from unit.serve.api import ID, ORDERS, caller
from unit.serve.conftest import client, directory  # noqa: F401 - fixtures

TRANSACTION = {
    "transaction": ID, "status": "COMMITTED", "key": "order-1", "results": {}, "code": "", "message": "", "service": "",
    "step": "", "attempts": 0}
# Each request, its expected status, and what the response tells the client to do.
REQUESTS = [
    ("POST", f"{ORDERS}?wait=5&deadline_ms=900", 201, "submit", {"saga": "place_order", "key": "order-1", "deadline_ms": 900}),
    ("GET", f"/v1/transactions/{ID}?wait=1", 200, "lookup", {"transaction": ID}),
    ("GET", "/v1/transactions?key=order-1", 200, "lookup", {"key": "order-1"}),
    ("POST", f"/v1/transactions/{ID}/cancel", 200, "cancel", {"transaction": ID}),
    ("POST", "/v1/transactions/cancel?key=order-1", 200, "cancel", {"key": "order-1"}),
]


@pytest.mark.parametrize(("method", "address", "status", "call", "arguments"), REQUESTS)
async def test_every_released_route_exists(client: Any, *, method: str, address: str, status: int, call: str, arguments: dict[str, Any]) -> None:  # noqa: F811
    submit = {"json": order(), "headers": {"Idempotency-Key": "order-1", "Prefer": "wait=5"}} if call == "submit" else {}
    answer = await caller(client).request(method, address, **submit)
    assert (answer.status_code, answer.headers["location"]) == (status, f"/v1/transactions/{ID}")
    assert answer.json().items() >= TRANSACTION.items()
    ((called, given),) = client.asked
    assert called == call
    assert given.items() >= arguments.items()


@pytest.mark.parametrize(
    ("address", "status"),
    [("/", 200), ("/docs", 200), ("/openapi.json", 200), ("/static/console.css", 200), ("/v1/transaction", 404)])
async def test_exactly_the_released_pages_exist(client: Any, address: str, status: int) -> None:  # noqa: F811
    assert (await caller(client).get(address, follow_redirects=True)).status_code == status


async def test_an_error_response_has_its_released_fields(client: Any) -> None:  # noqa: F811
    answer = await caller(client).post(ORDERS, json=order(customer=7), headers={"Idempotency-Key": "order-1"})
    problem = answer.json()
    assert (answer.status_code, answer.headers["content-type"]) == (422, "application/problem+json")
    assert (problem["status"], problem["code"], problem["field"]) == (422, "E_INVALID_INPUT", "customer")
    assert problem.keys() >= {"title", "detail", "remedy"}
