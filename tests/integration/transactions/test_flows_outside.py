"""Flows and snapshots on Ray, through the command line, the HTTP API and webhooks."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from typing import Any

import httpx2
import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from integration.shop import running
from polling import WAIT_S
from raytx import Client, IndefiniteError, Settings, connect
from raytx.definitions.settings import Transport
from raytx.serve import create_app
from raytx.storage.place import WEBHOOKS
from system.serve.webhook_receiver import SECRET, receiver  # noqa: F401 - a fixture
from unit.client.market import YES, Order, approval, place_order

pytestmark = pytest.mark.needs_ray
APP = "unit.client.market:app"


@pytest.fixture(scope="module")
def client(head: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    # Every call of a client then goes through the gateway
    settings = Settings(transport=Transport.RAY)
    with running(tmp_path_factory.mktemp("market") / "data", APP, settings) as found:
        yield found


def raytx(client: Client, *arguments: str, stdin: Any = None) -> Any:
    data = ["--data", str(client.deployment.data_dir)]
    return CliRunner().invoke(build_cli(APP), [*arguments, *data], input=json.dumps(stdin))


def test_a_flow_can_be_run_from_the_command_line(client: Client) -> None:
    order = {"flow": "place", "key": "cli", "input": {}}
    result = raytx(client, "submit", "-", stdin=order)
    assert result.exit_code == 3, result.output
    assert "waits for the event approval until 2" in result.stdout
    assert "1 transaction: 1 sleeping\n" in result.stdout
    result = raytx(client, "submit", "-", "--json", "--timeout", "0.5", stdin=order)
    (found,) = json.loads(result.stdout)["outcomes"]
    assert found["status"] == "WAITING"
    assert found["waiting"]["event"] == "approval"
    assert found["results"] == {
        "pay": {"payAt": "https://pay.example/ann", "card_token": "[redacted]"}
    }

    for name, body, error in [
        ("never", '{"isApproved": true}', "E_UNKNOWN:"),
        ("cli", "[]", "it must be a JSON object"),
        ("cli", '{"isApproved": 7}', "E_INVALID_INPUT: event approval: isApproved"),
    ]:
        result = raytx(client, "signal", name, "approval", body)
        assert result.exit_code == 2, result.output
        assert error in result.stderr, result.output
    body = '{"isApproved": true, "fee": 0.12345678901234567890}'
    for name in ("cli", found["transaction"]):
        result = raytx(client, "signal", name, "approval", body, "--who", "ann", "--json")
        assert json.loads(result.stdout)["transaction"] == found["transaction"]

    result = raytx(client, "submit", "-", "--json", stdin=order)
    (found,) = json.loads(result.stdout)["outcomes"]
    assert result.exit_code == 0
    assert found["value"] == {"totalFee": "0.12345678901234567890"}
    assert 'value {"totalFee"' in raytx(client, "submit", "-", stdin=order).stdout


def test_a_snapshot_can_be_read_from_the_command_line(client: Client) -> None:
    result = raytx(client, "submit", "-", "--json", stdin={"amount": 7})
    assert json.loads(result.stdout)["outcomes"][0]["applied"]
    queries = ["south", "balance", "south", "balance", '{"account": "secret"}', "north", "access"]
    result = raytx(client, "query", *queries)
    found = json.loads(result.stdout)
    assert found["answers"] == {
        "south.balance": {"balance": 7},
        "north.access": {"accessCode": "[redacted]"},
    }
    assert result.exit_code == 1
    assert found["refused"]["south.balance.2"]["code"] == "PRIVATE"
    result = raytx(client, "query", "south", "balance", "--snapshot")
    assert result.exit_code == 0
    assert json.loads(result.stdout)["refused"] == {}
    assert "'north' is missing" in raytx(client, "query", "south", "balance", "{}", "north").stderr


async def test_an_http_flow_ends_with_a_webhook(client: Client, receiver: Any) -> None:  # noqa: F811
    api = create_app(client, webhooks={"place": receiver.url}, webhook_secret=SECRET)
    notes = client.deployment.place
    async with (
        api.router.lifespan_context(api),
        httpx2.AsyncClient(
            transport=httpx2.ASGITransport(api), base_url="http://127.0.0.1"
        ) as http,
    ):
        async with asyncio.timeout(WAIT_S):
            while notes.read_note(WEBHOOKS) is None:
                await asyncio.sleep(0.01)
        headers = {"Idempotency-Key": "http"}
        response = await http.post("/v1/flows/place/transactions", json={}, headers=headers)
        assert response.status_code == 202
        assert response.json()["waiting"]["event"] == "approval"
        location = response.headers["location"]
        assert (await http.get(location)).json()["waiting"] == response.json()["waiting"]
        assert not receiver.got

        body = '{"isApproved": true, "fee": 19.90}'
        headers = {"Content-Type": "application/json"}
        response = await http.post(f"{location}/events/approval", content=body, headers=headers)
        assert response.status_code == 202
        await receiver.wait_for(1)
    data = json.loads(receiver.got[0][2])["data"]
    assert data["key"] == "http"
    assert data["value"] == {"totalFee": "19.90"}
    assert data["results"]["pay"]["payAt"] == "https://pay.example/ann"


def test_closing_a_client_does_not_wait_for_sleeping_flows(client: Client) -> None:
    with connect(client.deployment.data_dir) as other:
        idle, watched = (other.submit(place_order, Order(), key=key) for key in ("idle", "watched"))
        assert all(handle.waiting().answer(WAIT_S) for handle in (idle, watched))
        applied = watched.applied()
    for ask in (idle.outcome, watched.outcome, applied.answer):
        with pytest.raises(IndefiniteError, match="E_UNREACHABLE"):
            ask()
    client.signal(approval, YES, key="idle").answer(WAIT_S)
    assert client.lookup(key="idle").outcome(WAIT_S).committed
