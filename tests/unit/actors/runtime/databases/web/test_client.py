import json

import httpx2
import pytest

from raytx import Web
from raytx.actors.runtime.databases.web.envelope import Reference, WebResponse
from raytx.actors.runtime.handlers.invocation import RefusedRequest

ID = Web.earlier(0, "id")


@pytest.fixture
def sent():
    return []


@pytest.fixture
def web(sent):
    def exchange(requests):
        sent.extend(requests)
        return [WebResponse(200, [("Set-Cookie", "csrf=1")], b"{}") for _ in requests]

    with Web("http://stock.test/api", exchange) as client:
        yield client


def test_targets_are_relative_to_the_mount_point(web, sent):
    web.get("/items", params={"q": "a b"})
    web.get("http://stock.test/api/items/")
    web.get(["items", "a?b#c%2F ü", 7, Web.SLASH])
    targets = ["/items?q=a+b", "/items/", "/items/a%3Fb%23c%252F%20%C3%BC/7/"]
    assert [request.target for request in sent] == targets


@pytest.mark.parametrize("text", ["", ".", "..", "a/b", None])
def test_text_cannot_change_the_route(web, sent, text):
    with pytest.raises(RefusedRequest) as raised:
        web.delete(["items", text])
    assert raised.value.args[0] == "E_INVALID_INPUT"
    assert sent == []


def test_references_are_fields_of_the_request_and_never_text(web, sent):
    body = {"lines": ({"order": ID},), 7: web.earlier(0, "ids", 1), "note": repr(ID)}
    first = web.build_request("POST", "/orders")
    web.send_all([first, web.build_request("POST", ["orders", ID], json=body)])
    assert sent[1].references == [
        Reference(0, ("id",), segment=1),
        Reference(0, ("id",), json=("lines", 0, "order")),
        Reference(0, ("ids", 1), json=("7",)),
    ]
    assert json.loads(sent[1].body) == {"lines": [{"order": None}], "7": None, "note": repr(ID)}


@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        (lambda web: web.get(f"/orders/{ID}"), "give the path as a list"),
        (lambda web: web.get("/orders", params={"id": ID}), "cannot become text"),
        (lambda web: web.get(["orders", ID]), "does not come before it"),
        (lambda web: web.post("/orders", json=ID), "whole body"),
        (lambda web: web.earlier("id"), "takes a position"),
        (lambda web: web.get([Web.SLASH, "orders"]), "last element"),
        (lambda web: web.send_all(["/orders"]), "build_request"),
        (lambda web: web.get("http://other.test/api/items"), "can only call"),
        (lambda web: web.get("/../admin"), "can only call"),
    ],
)
def test_a_mistake_is_explained_and_sends_nothing(web, sent, mistake, words):
    with pytest.raises(RefusedRequest, match=words):
        mistake(web)
    assert sent == []


def test_cookies_carry_over_within_a_step(web, sent):
    web.send_all([web.build_request("GET", "/form")])
    web.post("/form", content=iter([b"a", b"b"]))
    headers = httpx2.Headers(sent[1].headers)
    assert headers["cookie"] == "csrf=1"
    assert "transfer-encoding" not in headers
    assert sent[1].body == b"ab"


def test_a_client_sends_nothing_after_its_step(web):
    request = web.build_request("POST", "/orders")
    web.close()
    with pytest.raises(RuntimeError):
        web.send_all([request])


def test_an_empty_last_segment_points_to_the_trailing_slash(web):
    with pytest.raises(RefusedRequest, match=r"Web\.SLASH"):
        web.post(["items", ""])


@pytest.mark.parametrize(
    ("location", "ending"),
    [
        ("http://stock.test/items/?token=hidden#hidden", " to /items/"),
        ("https://user:hidden@stock.test/items", " to https://stock.test/items"),
        ("/login?next=hidden", " to /login"),
        ("http://[", ""),
    ],
)
def test_a_redirect_names_its_target_without_a_credential(location, ending):
    redirect = WebResponse(307, [("Location", location)], b"")
    with (
        Web("http://stock.test", lambda _: [redirect]) as web,
        pytest.raises(httpx2.HTTPStatusError) as raised,
    ):
        web.send_all([web.build_request("POST", "/items")])
    assert str(raised.value) == f"POST /items answered 307 Temporary Redirect{ending}"
