"""A named token may do only what its rights list, on every route of the OpenAPI document."""

from __future__ import annotations

import base64
import hmac
from types import SimpleNamespace

import httpx2
import pytest

from raytx import DefiniteError
from raytx.rpc.http_connections import Signer
from raytx.serve import Token, create_app
from raytx.serve.tokens import read_tokens
from raytx.serve.webhooks import _signers
from raytx.web_safety.token_file import AccessToken
from unit.client.market import app
from unit.serve.api import ID, caller
from unit.serve.served_market import BALANCE, BY_KEY, KEY, PLACE, TRANSFER, YES, market  # noqa: F401
from unit.unreadable_files import unreadable

SECRET = "s" * 32
NEWER = "n" * 32
ADMIN = "a" * 32


@pytest.fixture
def as_token(market, monkeypatch):  # noqa: F811
    async def read_log(_api, find):
        log = market.cluster.stores.read_log()
        return find(SimpleNamespace(by_key=log.by_key, stored=log.transactions.get))

    monkeypatch.setattr("raytx.serve.app.HttpApi._read_log", read_log)

    def make(sent: str = SECRET, **rights):
        token = Token(name="shop", secret=[SECRET, NEWER], **rights)
        headers = {"Authorization": f"Bearer {sent}"}
        return caller(market.client, headers, token=ADMIN, tokens=[token])

    return make


async def test_a_token_that_may_only_submit_gets_403_on_every_other_route(as_token) -> None:
    http = as_token(submit=["place"])
    statuses = {}
    for path, methods in (await http.get("/openapi.json")).json()["paths"].items():
        for method in methods:
            url = path.replace("{transaction}", ID) + "?key=k"
            answer = await http.request(method, url, json={}, headers=KEY)
            statuses[path] = answer.status_code, answer.json()["code"]
    assert statuses.pop(PLACE) == (202, "")
    # A start needs the same right, and gets as far as refusing the unknown parameter.
    assert statuses.pop("/v1/flows/place/starts") == (400, "E_INVALID_INPUT")
    assert len(statuses) == 16
    assert set(statuses.values()) == {(403, "E_FORBIDDEN")}


@pytest.mark.parametrize("failing", ["stat", "open"])
@pytest.mark.parametrize("path", ["/v1/transactions/search", "/openapi.json"])
async def test_a_failed_read_of_the_token_asks_for_a_retry(client, tmp_path, failing, path) -> None:
    token = AccessToken(tmp_path / "api.token")
    api = create_app(client, token=token.text)
    api.state.follow_token(token)
    headers = {"Authorization": f"Bearer {token.text}"}
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(api), headers=headers) as http:
        with unreadable(token.path, failing):
            refused = await http.get(f"http://localhost{path}")
        assert (refused.status_code, refused.json()["code"]) == (503, "E_UNAVAILABLE")
        assert "retry-after" in refused.headers
        assert str(tmp_path) not in refused.text
        assert (await http.get(f"http://localhost{path}")).status_code != 401


async def test_both_secrets_of_a_token_work_and_a_single_token_has_every_right(as_token) -> None:
    for sent, status in ((SECRET, 403), (NEWER, 403), (ADMIN, 200), ("x" * 32, 401), ("", 401)):
        assert (await as_token(sent).post(BALANCE, json={})).status_code == status


async def test_lookups_and_cancels_depend_on_the_saga_of_the_transaction(as_token) -> None:
    admin = as_token(ADMIN)
    http = as_token(look_up=["transfer"], cancel=["transfer"])
    flow = (await admin.post(PLACE, json={}, headers=KEY)).headers["location"]
    await admin.post(TRANSFER, json={}, headers={"Idempotency-Key": "own"})
    assert (await http.get("/v1/transactions?key=own")).json()["status"] == "COMMITTED"
    for answer in (await http.get(flow), await http.post("/v1/transactions/cancel?key=k")):
        assert answer.status_code == 403
        assert "place" not in answer.text
    assert (await http.post("/v1/transactions/cancel?key=unused")).status_code == 404
    assert (await admin.get("/v1/transactions?key=unused")).status_code == 404
    assert (await as_token(cancel=["place"]).post(f"{flow}/cancel")).json()["status"] == "ABORTED"


async def test_a_snapshot_needs_the_right_to_each_of_its_queries(as_token) -> None:
    queries = {name: {"service": name, "query": "balance"} for name in ("north", "south")}
    for rights, status in (
        (["north.balance"], 403),
        (["north.*", "south.access"], 403),
        (["north.*", "south.balance"], 200),
        (["*"], 200),
    ):
        answer = await as_token(queries=rights).post("/v1/snapshots", json={"queries": queries})
        assert answer.status_code == status


async def test_a_search_must_name_a_saga_that_the_token_may_list(as_token) -> None:
    http = as_token(search=["transfer"], look_up=["*"])
    for parameters in ("", "flow=place", "flow=", "flow=*"):
        assert (await http.get(f"/v1/transactions/search?{parameters}")).status_code == 403


async def test_an_event_records_the_name_of_its_token(as_token, market) -> None:  # noqa: F811
    http = as_token(submit=["place"], events=["approval"])
    await http.post(PLACE, json={}, headers=KEY)
    assert (await http.post(BY_KEY, json=YES)).status_code == 202
    (event,) = market.cluster.stores.read_log().by_key("k").flow.events
    assert event.sender == "shop"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "has no tokens"),
        ("[shop", "cannot be read as TOML"),
        (f'shop = "{SECRET}"', "each token is a table"),
        ('[shop]\nsecret = "short"', "`secret` must have at least 32 characters"),
        ("[shop]\nsecret = []", "`secret` must have at least 32 characters"),
        (f'[shop]\nsecret = "{SECRET}"\nlookup = []', "did you mean look_up"),
        (f'[shop]\nsecret = "{SECRET}"\nsubmit = "place"', "`submit` must be a list"),
        (f'[shop]\nsecret = "{SECRET}"\nsubmit = ["plase"]', "did you mean place"),
        (f'[shop]\nsecret = "{SECRET}"\nqueries = ["balance"]', "did you mean .*north.balance"),
        (f'[a]\nsecret = "{SECRET}"\n[b]\nsecret = "{SECRET}"', "has the same secret"),
    ],
)
def test_a_wrong_file_is_refused_without_showing_a_secret(tmp_path, text, problem) -> None:
    path = tmp_path / "tokens.toml"
    path.write_text(text)
    client = SimpleNamespace(deployment=SimpleNamespace(app=app))
    with pytest.raises(DefiniteError, match=f"E_CONFIG: .*{problem}") as refused:
        create_app(client, tokens=read_tokens(path))
    assert SECRET not in str(refused.value)


def test_an_empty_list_of_tokens_does_not_open_the_api() -> None:
    with pytest.raises(DefiniteError, match="the list is empty"):
        create_app(SimpleNamespace(deployment=SimpleNamespace(app=app)), tokens=[])


def whsec(key: bytes) -> str:
    return "whsec_" + base64.b64encode(key).decode()


def test_a_message_gets_one_signature_for_each_secret() -> None:
    keys = b"o" * 24, b"n" * 32
    headers = Signer(f"{whsec(keys[0])}\n{whsec(keys[1])}\n").headers("id", 7, b"{}")
    assert headers["webhook-signature"].split(" ") == [
        "v1," + base64.b64encode(hmac.digest(key, b"id.7.{}", "sha256")).decode() for key in keys
    ]
    with pytest.raises(DefiniteError, match="E_CONFIG"):
        Signer(f"{whsec(keys[0])} {whsec(b'short')}")


def test_every_webhook_needs_its_own_secret_or_the_common_one() -> None:
    urls = {"place": "https://a.example", "*": "https://b.example"}
    own = whsec(b"p" * 24)
    with pytest.raises(DefiniteError, match=r"the webhook of \* has no secret"):
        _signers(app, urls, {"place": own})
    with pytest.raises(DefiniteError, match="E_UNKNOWN_SAGA"):
        _signers(app, urls, {"plase": own, "*": own})


BRIEF = {"transaction", "status", "key", "applied"}


def told_by(answer) -> set[str]:
    assert answer.status_code == 200
    return {name for name, value in answer.json().items() if value}


@pytest.mark.parametrize("look_up", [[], ["place"]])
async def test_a_late_cancel_shows_no_results_without_the_right_to_look_up(as_token, look_up):
    first = await as_token(ADMIN).post(TRANSFER, json={}, headers=KEY)
    http = as_token(cancel=["*"], look_up=look_up)
    by_key = await http.post("/v1/transactions/cancel?key=k")
    assert by_key.json()["status"] == "COMMITTED"
    assert told_by(by_key) <= BRIEF
    assert told_by(await http.post(f"{first.headers['location']}/cancel")) <= BRIEF - {"key"}
    allowed = as_token(cancel=["*"], look_up=["transfer"])
    answer = await allowed.post("/v1/transactions/cancel?key=k")
    assert answer.json()["results"] == first.json()["results"] != {}


async def test_a_cancel_that_works_says_so_without_the_right_to_look_up(as_token) -> None:
    await as_token(ADMIN).post(PLACE, json={}, headers=KEY)
    answer = await as_token(cancel=["place"]).post("/v1/transactions/cancel?key=k")
    assert answer.json()["status"] == "ABORTED"
    assert answer.json()["code"] == "E_CANCELLED"
    assert told_by(answer) <= {*BRIEF, "code"}


async def test_refusals_describe_a_transaction_only_with_the_right_to_look_up(as_token) -> None:
    admin = as_token(ADMIN)
    flow = (await admin.post(PLACE, json={}, headers=KEY)).json()["transaction"]
    await admin.post("/v1/transactions/cancel?key=k")
    await admin.post(TRANSFER, json={}, headers={"Idempotency-Key": "own"})
    for path, body, status, detail in (
        (BY_KEY, YES, 410, "aborted with E_CANCELLED"),
        ("/v1/transactions/events/approval?key=own", YES, 404, "transfer"),
        (TRANSFER, {}, 409, flow),
    ):
        for look_up in ([], ["place", "transfer"]):
            http = as_token(submit=["transfer"], events=["*"], look_up=look_up)
            answer = await http.post(path, json=body, headers=KEY)
            assert answer.status_code == status
            assert (detail in answer.text) == bool(look_up)
