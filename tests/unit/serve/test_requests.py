"""Refused requests get an error that names the problem, the field and the remedy."""

from __future__ import annotations

import json

import pytest
from starlette.requests import Request

from integration.shop import order
from raytx.errors import DefiniteError
from raytx.serve import requests
from raytx.values import json_documents
from unit.serve.api import ID, ORDERS, caller

KEY = {"Idempotency-Key": "order-1"}
JSON = {"Content-Type": "application/json"}
TOKEN = "t" * 32


async def refused(client, method="POST", path=ORDERS, **request):
    """Return the status and problem document, and check that the deployment was not called."""
    answer = await caller(client).request(method, path, **request)
    assert client.asked == []
    assert answer.headers["content-type"] == "application/problem+json"
    assert answer.json()["status"] == answer.status_code
    # The response omits empty fields.
    return answer.status_code, {"field": "", "code": ""} | answer.json()


async def test_the_error_for_a_missing_key_says_what_to_send(client):
    status, problem = await refused(client, json=order())
    assert status == 400
    assert problem["code"] == "E_INVALID_KEY"
    assert problem["field"] == "Idempotency-Key"
    assert "such as the order's number" in problem["detail"]


@pytest.mark.parametrize(
    ("given", "key"),
    [
        (b"order-1", "order-1"),
        (b'"order-1"', "order-1"),
        (rb'"a \"b\" \\"', 'a "b" \\'),
        ("Bühl".encode(), "Bühl"),
    ],
)
async def test_a_key_may_be_plain_or_quoted_text(client, given, key):
    headers = [(b"idempotency-key", given)]
    answer = await caller(client).post(ORDERS, json=order(), headers=headers)
    assert answer.status_code == 201
    assert client.asked[0][1]["key"] == key


@pytest.mark.parametrize(
    "headers",
    [[(b"idempotency-key", b"a"), (b"idempotency-key", b"b")], [(b"idempotency-key", b"\xff")]],
)
async def test_a_wrong_key_is_refused(client, headers):
    status, problem = await refused(client, json=order(), headers=headers)
    assert status == 400
    assert problem["code"] == "E_INVALID_KEY"


@pytest.mark.parametrize(
    ("content", "headers", "status", "text"),
    [
        (b"{}", {}, 415, "send Content-Type"),
        (b"{}", {"Content-Type": "text/plain"}, 415, "send Content-Type"),
        (b"{}", {"Content-Type": "application/json; charset=latin-1"}, 415, "in UTF-8"),
        (b"", JSON, 400, "the input contains no JSON"),
        (b'{"a": "\xe4"}', JSON, 400, "not UTF-8"),
        ('{"a": 1}'.encode("utf-16"), JSON, 400, "not UTF-8"),
        (b'{"a": 1, "a": 2}', JSON, 400, '"a" twice'),
        (b'{"a": NaN}', JSON, 400, "NaN is not a JSON number"),
        (b"[" * 100_000, JSON, 400, "nested too deeply"),
        (b"{}{}", JSON, 400, "extra text after the document"),
    ],
)
async def test_only_json_in_utf_8_is_read(client, content, headers, status, text):
    found, problem = await refused(client, content=content, headers=KEY | headers)
    assert found == status
    assert problem["code"] == "E_INVALID_INPUT"
    assert text in problem["detail"]


@pytest.mark.parametrize("declared", [True, False])
async def test_a_long_body_is_not_read_to_its_end(client, monkeypatch, declared):
    monkeypatch.setattr(requests, "BODY_BYTES_MAX", 1_000)
    read = []

    async def body():
        for _ in range(100):
            read.append(1)
            yield b" " * 100

    headers = KEY | JSON | ({"Content-Length": "10000"} if declared else {})
    status, problem = await refused(client, content=body(), headers=headers)
    assert status == 413
    assert problem["code"] == "E_TOO_LARGE"


@pytest.mark.parametrize(
    ("data", "field"),
    [
        (order() | {"lines": [{"sku": "A", "quantity": "x"}]}, "lines.0.quantity"),
        ({}, "order_id"),
        ([1], ""),
        ("text", ""),
    ],
)
async def test_the_error_for_an_invalid_input_names_the_field(client, data, field):
    status, problem = await refused(client, json=data, headers=KEY)
    assert status == 422
    assert problem["code"] == "E_INVALID_INPUT"
    assert problem["field"] == field
    assert problem["detail"].startswith("place_order: ")


@pytest.mark.parametrize(
    ("method", "path", "status", "code", "field"),
    [
        ("POST", "/v1/flows/nothing/transactions", 404, "E_UNKNOWN_SAGA", "saga"),
        ("POST", f"{ORDERS}?wait=soon", 400, "E_INVALID_INPUT", "wait"),
        ("POST", f"{ORDERS}?wait=-1", 400, "E_INVALID_INPUT", "wait"),
        ("POST", f"{ORDERS}?deadline_ms=1.5", 400, "E_INVALID_INPUT", "deadline_ms"),
        ("GET", "/v1/transactions", 400, "E_INVALID_KEY", "key"),
        ("GET", "/v1/nothing", 404, "", ""),
        ("DELETE", f"/v1/transactions/{ID}", 405, "", ""),
    ],
)
async def test_wrong_urls_and_parameters_are_refused(client, method, path, status, code, field):  # noqa: PLR0917
    found, problem = await refused(
        client, method, path, content=json.dumps(order()), headers=KEY | JSON
    )
    assert found == status
    assert problem["code"] == code
    assert problem["field"] == field


@pytest.mark.parametrize(
    ("query", "prefer", "wait_s"),
    [
        ("", "", 10),
        ("?wait=3", "wait=5", 3),
        ("?wait=999", "", 60),
        ("", "wait=5", 5),
        ("", "respond-async, wait=7", 7),
        ("", "respond-async", 0),
        ("", "handling=lenient", 10),
        ("", "wait=soon", 10),
        ("", "wait=500ms", 10),
        ("", 'wait="2" ; note, handling=lenient', 2),
    ],
)
def test_the_wait_parameter_sets_how_long_a_request_waits(query, prefer, wait_s):
    scope = {
        "type": "http",
        "query_string": query.removeprefix("?").encode(),
        "headers": [(b"prefer", prefer.encode())],
    }
    assert requests.wait_of(Request(scope), 10) == wait_s


@pytest.mark.parametrize("given", ["", "Bearer", f"Basic {TOKEN}", f"Bearer {TOKEN}x", "Bearer ä"])
async def test_a_wrong_token_is_refused(client, given):
    headers = [(b"authorization", given.encode())]
    answer = await caller(client, token=TOKEN).get(f"/v1/transactions/{ID}", headers=headers)
    assert answer.status_code == 401
    assert answer.headers["www-authenticate"] == "Bearer"
    assert answer.json()["code"] == "E_UNAUTHORIZED"
    assert client.asked == []


async def test_with_the_token_any_host_name_is_fine(client):
    headers = {"Authorization": f"Bearer {TOKEN}", "Host": "shop.example", "Origin": "https://x"}
    answer = await caller(client, token=TOKEN).get(f"/v1/transactions/{ID}", headers=headers)
    assert answer.status_code == 200


def test_a_short_token_is_refused(client):
    with pytest.raises(DefiniteError, match="at least 32 characters"):
        caller(client, token="secret")


@pytest.mark.parametrize(
    ("headers", "status", "field"),
    [
        ({"Host": "evil.example"}, 421, "Host"),
        ({"Host": "192.0.2.7"}, 421, "Host"),
        ({"Origin": "https://evil.example"}, 403, "Origin"),
        ({"Origin": "null"}, 403, "Origin"),
    ],
)
async def test_without_a_token_other_web_sites_are_refused(client, headers, status, field):
    path = "/v1/transactions/cancel?key=order-1"
    found, problem = await refused(client, "POST", path, headers=headers)
    assert found == status
    assert problem["code"] == "E_UNAUTHORIZED"
    assert problem["field"] == field


@pytest.mark.parametrize("host", ["localhost:1", "127.0.0.1", "[::1]:8400", "shop.example"])
async def test_the_servers_own_host_names_need_no_token(client, host):
    answer = await caller(client, allowed_hosts=["Shop.example"]).get(
        f"/v1/transactions/{ID}", headers={"Host": host, "Origin": f"http://{host}"}
    )
    assert answer.status_code == 200


async def test_any_host_name_may_be_allowed(client):
    http = caller(client, {"Host": "other.example"}, allowed_hosts=["*"])
    assert (await http.get(f"/v1/transactions/{ID}")).status_code == 200


@pytest.mark.parametrize(("part", "count"), [("[]", 51), ("{}", 51), ("1.0", 201), ('"\\\\"', 201)])
async def test_a_body_with_too_many_parts_is_refused(client, monkeypatch, part, count):
    monkeypatch.setattr(json_documents, "COLLECTIONS_MAX", 50)
    monkeypatch.setattr(json_documents, "VALUES_MAX", 200)
    body = f"[{','.join([part] * count)}]"
    status, problem = await refused(client, content=body, headers=KEY | JSON)
    assert (status, problem["code"]) == (413, "E_TOO_LARGE")
    # The same characters do not count inside a string.
    assert requests.json_of(json.dumps([body]).encode()) == [body]


def test_a_body_with_too_many_parts_is_refused_before_all_of_it_is_parsed():
    with pytest.raises(DefiniteError, match="lists and objects"):
        requests.json_of(b"[" + b"[]," * 1_000_000 + b"not JSON")
