"""Redrives over HTTP and in the console, on a running deployment."""

# ruff: noqa: F811 - the tests take an imported fixture

import asyncio
import json
import math
import re
from html import unescape
from urllib.parse import urlencode

import pytest
from starlette.testclient import TestClient
from typer.testing import CliRunner

from polling import WAIT_S, async_until, until
from raytx import App, Operator, connect
from raytx.cli.main import cli
from raytx.console.connection import ConnectionState, ConsoleConnection
from raytx.console.queries import Queries
from raytx.console.security import Access
from raytx.console.site import build_site
from raytx.serve import Token, create_app, webhooks
from stored_data import pharmacy
from stored_data.pharmacy import outcome_of, refuse
from system.serve.webhook_receiver import SECRET, receiver  # noqa: F401 - a fixture

APP = "stored_data.pharmacy:app"
SECRETS = {name: name.ljust(32, "-") for name in ("all", "desk", "other", "shop")}


@pytest.fixture
def client(tmp_path):
    pharmacy.reset(minimum=5)
    with connect(tmp_path / "data", app=APP, in_process=True) as found:
        yield found


@pytest.fixture
def call(client):
    tokens = [
        Token(name="desk", secret=SECRETS["desk"], redrive=["fill"]),
        Token(name="other", secret=SECRETS["other"], redrive=["renew"]),
        Token(name="shop", secret=SECRETS["shop"], look_up=["*"], cancel=["*"]),
    ]
    with TestClient(create_app(client, token=SECRETS["all"], tokens=tokens)) as http:
        yield lambda name, method, path: http.request(
            method, path, headers={"authorization": f"Bearer {SECRETS[name]}"}
        )


def test_only_a_named_token_with_the_right_may_redrive(client, call) -> None:
    (old,) = refuse(client, "ann")
    path = f"/v1/transactions/{old}/redrive?reason=rule%20fixed"
    assert [call(name, "POST", path).status_code for name in ("all", "other", "shop")] == [403] * 3
    assert "redrive_of" not in call("shop", "GET", "/v1/transactions?key=ann").json()

    first = call("desk", "POST", path)
    repeat = call("desk", "POST", path)
    new = outcome_of(client, "ann").transaction
    assert first.status_code == 202
    assert first.headers["location"] == f"/v1/transactions/{new}"
    assert first.json() == repeat.json() == {"transaction": new, "redrive_of": old}
    found = call("shop", "GET", "/v1/transactions?key=ann").json()
    assert found["status"] == "COMMITTED"
    assert found["redrive_of"] == old
    (stored,) = Operator(client).acts()
    assert stored.act.who == "desk"
    assert stored.act.reason == "rule fixed"
    cancel = call("shop", "POST", f"/v1/transactions/{old}/cancel")
    assert cancel.status_code == 409
    assert cancel.json()["code"] == "E_REDRIVEN"


def test_http_refusals_say_what_to_do(client, call) -> None:
    (old,) = refuse(client, "ann")
    assert call("shop", "POST", "/v1/transactions/cancel?key=ann").json()["status"] == "ABORTED"
    path = f"/v1/transactions/{old}/redrive"
    refused = call("desk", "POST", path)
    assert refused.status_code == 409
    assert refused.json()["code"] == "E_NOT_REDRIVABLE"
    assert "--include cancelled" in refused.json()["detail"]
    for query, field in (("include=all", "include"), ("dry_run=1", "dry_run")):
        wrong = call("desk", "POST", f"{path}?{query}")
        assert wrong.is_client_error is True
        assert wrong.json()["field"] == field
    assert call("desk", "POST", f"/v1/transactions/{'0' * 32}/redrive").status_code == 404
    assert call("desk", "POST", "/v1/transactions/ann/redrive").status_code == 404
    Operator(client).pause(flow="fill", who="bob", reason="still broken")
    paused = call("desk", "POST", f"{path}?include=cancelled")
    assert paused.status_code == 503
    assert paused.headers["retry-after"] == "1"
    Operator(client).resume(flow="fill", who="bob")
    assert call("desk", "POST", f"{path}?include=cancelled").status_code == 202
    described = call("desk", "GET", "/openapi.json").json()["paths"]
    assert "202" in described["/v1/transactions/{transaction}/redrive"]["post"]["responses"]


async def test_a_receiver_gets_the_abort_and_then_the_commit_that_replaces_it(
    client, receiver, monkeypatch
) -> None:
    monkeypatch.setattr(webhooks, "POLL_S", 0.005)
    async with webhooks.Webhooks(client, {"fill": receiver.url}, SECRET):
        await async_until(client.deployment.place.webhooks_path.exists)
        await asyncio.to_thread(refuse, client, "ann")
        for count, minimum in enumerate((5, 0), 1):
            await receiver.wait_for(count)
            pharmacy.Insurer.minimum = minimum
            await asyncio.to_thread(Operator(client).redrive, ["ann"], who="bob")
        await receiver.wait_for(3)
    first, second, _ = receiver.transactions()
    sent = [json.loads(body)["data"] for _, _, body in receiver.got]
    assert [(one["key"], one["status"], one.get("redrive_of")) for one in sent] == [
        ("ann", "ABORTED", None),
        ("ann", "ABORTED", first),
        ("ann", "COMMITTED", second),
    ]
    # A receiver drops a webhook whose id it has seen.
    assert len({headers["webhook-id"] for _, headers, _ in receiver.got}) == 3


@pytest.fixture
def browser(client):
    place = client.deployment.place
    connection = ConsoleConnection(place)
    connection.start()
    until(lambda: connection.status.state, ConnectionState.ATTACHED)
    site = build_site(Queries(place, APP), connection, Access())
    with TestClient(site, base_url="http://127.0.0.1:8300") as found:
        yield found
    connection.close()


def confirm(browser, page: str, reason: str = "rule fixed"):
    """Send the page's last form, as a browser would."""
    form = page[page.rindex('action="/acts/redrives"') :]
    fields = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form)
    fields += re.findall(r'name="(\w+)" value="([^"]*)" checked', form)
    body = urlencode([*((name, unescape(value)) for name, value in fields), ("reason", reason)])
    headers = {"content-type": "application/x-www-form-urlencoded"}
    return browser.post("/acts/redrives", content=body, headers=headers)


def test_the_button_redrives_one_transaction_and_the_pages_link_the_attempts(client, browser):
    (old,) = refuse(client, "ann")
    assert old in browser.get("/").text
    (link,) = re.findall(r'href="([^"]*)">Redrive…', browser.get(f"/transactions/{old}").text)
    page = browser.get(unescape(link)).text
    assert "may see the same key commit later" in page
    assert confirm(browser, page, " ").status_code == 400
    assert Operator(client).acts() == []
    result = confirm(browser, page).text
    new = outcome_of(client, "ann").transaction
    replaced = browser.get(f"/transactions/{old}").text
    assert new in result
    assert new in replaced
    assert "Redrive…" not in replaced
    assert old in browser.get(f"/transactions/{new}").text
    assert old not in browser.get("/").text
    assert f'{new}">redriven</a>' in browser.get("/transactions?state=aborted").text


def test_the_bulk_action_covers_what_was_shown_and_what_was_included(client, browser) -> None:
    refuse(client, "ann", "bob", "cleo")
    client.cancel(key="bob").outcome(WAIT_S)
    assert 'value="redrive"' in browser.get("/transactions?code=BELOW_MINIMUM").text
    assert 'value="redrive"' not in browser.get("/transactions?state=open").text
    address = "/acts/new?act=redrive&matching=yes&flow=fill&code=BELOW_MINIMUM"
    page = browser.get(address).text
    assert re.search(r"can run again</th><td[^>]*>2<", page)
    assert "omebody has cancelled it" in page
    refuse(client, "dan")
    assert "2 of 3" in confirm(browser, page).text
    assert [outcome_of(client, key).committed for key in ("ann", "bob", "dan")] == [1, 0, 0]
    assert "2 of 2" in confirm(browser, browser.get(f"{address}&include=cancelled").text).text
    assert "all have been redriven" in browser.get(address).text
    for wrong in ("", "&code=", "&id=ann", "&flow=fill&include=all"):
        assert browser.get(f"/acts/new?act=redrive{wrong}").status_code == 400


def test_a_returned_nan_does_not_spoil_the_json_of_a_list(tmp_path) -> None:
    async def average(tx, refill) -> dict[str, float]:
        return {"mean": math.nan}

    app = App(pharmacy.services, [pharmacy.flow("average", average)])
    with connect(tmp_path, app=app, in_process=True) as client:
        assert client.submit("average", {"patient": "ann"}).outcome(WAIT_S).committed
    listed = CliRunner().invoke(cli, ["list", "--json", "--data", str(tmp_path)]).stdout
    assert json.loads(listed)["transactions"][0]["value"] == {"mean": None}
