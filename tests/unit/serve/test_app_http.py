"""What HTTP clients, proxies and browsers expect: keys in URLs, gzip, a path prefix and CORS."""

from __future__ import annotations

import gzip
import json
import tracemalloc
from urllib.parse import quote

import pytest

from integration.shop import order
from raytx.errors import DefiniteError
from raytx.serve.requests import BODY_BYTES_MAX
from unit.serve.api import ID, ORDERS, URL, caller

KEY = {"Idempotency-Key": "k"}
JSON = KEY | {"Content-Type": "application/json"}
BY_KEY = [("GET", "/v1/transactions"), ("POST", "/v1/transactions/cancel")]
SHOP = "https://shop.example"
TOKEN = "t" * 32


@pytest.mark.parametrize(("method", "path"), BY_KEY)
@pytest.mark.parametrize(
    ("header", "key"),
    [
        *((key, key) for key in ("a+b", "a b", "café-7", "R&D=1", "50%25", 'a"b', '"')),
        ('"order-1"', "order-1"),
        ('" padded "', " padded "),
        (r'"\"quoted\""', '"quoted"'),
    ],
)
async def test_a_url_names_the_same_key_as_the_header(client, method, path, header, key):
    await caller(client).post(ORDERS, json=order(), headers={"Idempotency-Key": header.encode()})
    await caller(client).request(method, f"{path}?key={quote(header, safe='')}&wait=1")
    assert [arguments["key"] for _, arguments in client.asked] == [key, key]


@pytest.mark.parametrize(("method", "path"), BY_KEY)
@pytest.mark.parametrize(
    ("query", "says"),
    [
        ("key=caf%E9-7", "not UTF-8"),
        ("key=a+b", "%2B"),
        ("key=a&key=b", "once"),
        ("key=R&D-7", "%26"),
        ("key=100%", "%25"),
        ("key=a%20", "double quotes"),
        ("wait=1", "?key="),
    ],
)
async def test_an_ambiguous_key_is_refused(client, method, path, query, says):
    answer = await caller(client).request(method, f"{path}?{query}")
    assert answer.status_code == 400
    assert answer.json()["field"] == "key"
    assert client.asked == []
    assert says in answer.json()["detail"]


async def test_only_a_cancel_refuses_unknown_url_parameters(client):
    assert (await caller(client).post("/v1/transactions/cancel?key=a&b=c")).status_code == 400
    assert (await caller(client).get("/v1/transactions?key=a&_=17")).status_code == 200


async def post(client, body, encoding):
    return await caller(client).post(
        ORDERS, content=body, headers=JSON | {"Content-Encoding": encoding}
    )


@pytest.mark.parametrize("encoding", ["gzip", "GZIP", "x-gzip"])
async def test_a_gzip_body_is_read_with_all_its_members(client, encoding):
    data = order()
    text = json.dumps(data).encode()
    answer = await post(client, gzip.compress(text[:9]) + gzip.compress(text[9:]), encoding)
    assert answer.status_code == 201
    assert client.asked[0][1]["data"] == data


@pytest.mark.parametrize(
    ("body", "encoding", "status", "says"),
    [
        (b"{}", "gzip", 400, "not valid gzip"),
        (gzip.compress(b"{}", mtime=0)[:-3], "gzip", 400, "not valid gzip"),
        (gzip.compress(b"{}", mtime=0)[:10] + b"\xff" * 9, "gzip", 400, "not valid gzip"),
        (gzip.compress(b"{}", mtime=0), "identity", 400, "send Content-Encoding: gzip"),
        (b"{}", "br", 415, "'br' is not supported"),
    ],
)
async def test_a_body_that_cannot_be_decompressed_is_refused(client, body, encoding, status, says):
    answer = await post(client, body, encoding)
    assert answer.status_code == status
    assert client.asked == []
    assert says in answer.json()["detail"]
    assert answer.headers.get("accept-encoding") == ("gzip" if status == 415 else None)


async def test_a_body_is_not_decompressed_beyond_the_limit(client):
    body = gzip.compress(b" " * BODY_BYTES_MAX) * 20
    tracemalloc.start()
    answer = await post(client, body, "gzip")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert answer.status_code == 413
    assert answer.json()["code"] == "E_TOO_LARGE"
    assert peak < 5 * BODY_BYTES_MAX


@pytest.mark.parametrize("forwarded", ["/api/shop", ""], ids=["kept", "stripped"])
async def test_every_url_in_a_response_has_the_path_prefix(client, forwarded):
    http = caller(client, path_prefix="/api/shop/")
    answer = await http.post(f"{forwarded}{ORDERS}", json=order(), headers=KEY)
    assert answer.headers["location"] == f"/api/shop/v1/transactions/{ID}"
    assert (await http.get(f"{forwarded}/openapi.json")).json()["servers"] == [{"url": "/api/shop"}]
    page = (await http.get(f"{forwarded}/docs")).text
    assert f"curl -H @- {URL}/api/shop/v1/flows/place_order/transactions " in page
    assert (await http.get(f"{forwarded}/static/console.css")).status_code == 200
    assert (await http.get("/api/shop", follow_redirects=True)).url.path == "/api/shop/docs"


def preflight(origin):
    return {
        "Origin": origin,
        "Access-Control-Request-Method": "POST",
        "Access-Control-Request-Headers": "authorization,content-type,idempotency-key",
    }


@pytest.mark.parametrize("token", [None, TOKEN])
async def test_an_allowed_origin_may_submit_and_read_the_answer(client, token):
    http = caller(client, token=token, allowed_origins=["https://Shop.example:443/"])
    asked = await http.options(ORDERS, headers=preflight(SHOP))
    assert asked.status_code == 200
    assert asked.headers["access-control-allow-origin"] == SHOP
    headers = KEY | {"Origin": SHOP, "Authorization": f"Bearer {TOKEN}"}
    answer = await http.post(ORDERS, json=order(), headers=headers)
    assert answer.status_code == 201
    assert answer.headers["access-control-allow-origin"] == SHOP
    assert answer.headers["access-control-expose-headers"] == "Location, Retry-After"


async def test_an_allowed_origin_still_needs_the_token(client):
    http = caller(client, token=TOKEN, allowed_origins=["*"])
    answer = await http.post(ORDERS, json=order(), headers=KEY | {"Origin": SHOP})
    assert answer.status_code == 401
    assert answer.headers["access-control-allow-origin"] == "*"


@pytest.mark.parametrize("allowed", [[], [SHOP]])
@pytest.mark.parametrize("origin", ["https://other.example", "null", "http://["])
async def test_other_origins_are_refused(client, allowed, origin):
    http = caller(client, allowed_origins=allowed)
    asked = await http.options(ORDERS, headers=preflight(origin))
    answer = await http.post(ORDERS, json=order(), headers=KEY | {"Origin": origin})
    assert "access-control-allow-origin" not in {*asked.headers, *answer.headers}
    assert answer.status_code == 403
    assert client.asked == []


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"allowed_origins": ["*"]}, "without a token"),
        ({"allowed_origins": ["shop.example"]}, "write the scheme and the host"),
        ({"allowed_origins": [f"{SHOP}/cart"]}, "without a path"),
        ({"path_prefix": "shop"}, "such as /shop"),
        ({"path_prefix": "//other.example"}, "such as /shop"),
    ],
)
def test_wrong_options_are_refused(client, options, says):
    with pytest.raises(DefiniteError, match=f"E_CONFIG.*{says}"):
        caller(client, **options)


@pytest.mark.parametrize(
    ("method", "address", "remedy"),
    [("GET", "/v1/transactions/search?saga=place_order", "write flow")],
)
async def test_a_removed_address_names_its_replacement(client, method, address, remedy):
    answer = await caller(client).request(method, address)
    assert answer.is_client_error
    assert remedy in answer.json()["detail"]
