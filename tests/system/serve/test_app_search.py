"""Transactions are listed by label through the client, HTTP, the console and the command line."""

from __future__ import annotations

import json

import httpx2
import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from raytx import DefiniteError, TransactionQuery, connect
from raytx.cli.main import cli
from raytx.console.security import Access
from raytx.serve.app import create_app
from system.deploy.small_deployment import SmallDeployment
from unit.console.site import ConsoleSite, begun, transaction_id, usual_records, write_log
from unit.serve.api import URL

ANN = "ann+shop@example.org"
LABELS = (("api_token", "hunter2"), ("customer", ANN))
OF_ANN = [transaction_id(number) for number in (3, 1, 0)]


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    deployment = SmallDeployment(tmp_path_factory.mktemp("search") / "data")
    records = [
        replace(one, labels=LABELS) if hasattr(one, "labels") and one.transaction in OF_ANN else one
        for one in [*usual_records(), begun(4)]
    ]
    write_log(deployment.directory, records)
    with connect(deployment.directory.path) as found:
        yield found
    deployment.stop()


@pytest.fixture
def http(client):
    return httpx2.AsyncClient(transport=httpx2.ASGITransport(create_app(client)), base_url=URL)


def test_the_client_pages_through_the_transactions_of_a_label(client) -> None:
    query = TransactionQuery(labels={"customer": ANN}, limit=2)
    first = client.transactions(query).answer()
    second = client.transactions(replace(query, after=first[-1].transaction)).answer()
    assert [one.transaction for one in first + second] == OF_ANN
    assert first[0].labels == dict(LABELS)
    assert len(client.transactions().answer()) == 5
    with pytest.raises(DefiniteError, match="did you mean place_order"):
        client.transactions(TransactionQuery(flow="place_ordr")).answer()


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ({"labels": {}}, "query"),
        (TransactionQuery(limit="20"), "limit"),
        (TransactionQuery(after="page-2"), "after"),
        (TransactionQuery(since_ms="1h"), "since_ms"),
        (TransactionQuery(state="done"), "state"),
        (TransactionQuery(labels={"customer": None}), "labels"),
    ],
)
def test_the_client_refuses_a_bad_query_at_once(client, query, field) -> None:
    with pytest.raises(DefiniteError, match=f"E_INVALID_INPUT: {field}"):
        client.transactions(query)


async def test_the_http_api_pages_through_the_transactions_of_a_label(http) -> None:
    path = "/v1/transactions/search?label=customer=ann%2Bshop@example.org&limit=2"
    first = (await http.get(path)).json()
    second = (await http.get(f"{path}&after={first['next']}")).json()
    found = first["transactions"] + second["transactions"]
    assert [(one["transaction"], one["status"]) for one in found] == list(
        zip(OF_ANN, ("OPEN", "COMMITTED", "ABORTED"), strict=True)
    )
    assert second["next"] is None


@pytest.mark.parametrize(
    ("parameters", "field"),
    [
        (f"label=customer={ANN}", "label"),
        ("labels=customer=ann", "labels"),
        ("label=", "label"),
        ("limit=0", "limit"),
        ("after=2", "after"),
    ],
)
async def test_the_http_api_never_ignores_a_bad_filter(http, parameters, field) -> None:
    answer = await http.get(f"/v1/transactions/search?{parameters}")
    assert answer.is_client_error is True
    assert answer.json()["field"] == field


def test_commands_filter_by_label_and_redact_secret_labels(client) -> None:
    data = ["--data", str(client.deployment.data_dir)]
    listed = CliRunner().invoke(cli, ["list", "--label", f"customer={ANN}", "--json", *data])
    found = json.loads(listed.stdout)["transactions"]
    assert [one["transaction"] for one in found] == OF_ANN
    assert found[0]["labels"] == {"api_token": "[redacted]", "customer": ANN}
    shown = CliRunner().invoke(cli, ["show", OF_ANN[1], *data]).stdout
    assert f"label customer={ANN}" in shown
    assert "hunter2" not in shown


def test_the_console_filters_by_label(client) -> None:
    browser = ConsoleSite(client.deployment.place, Access()).browser()
    page = browser.get("/transactions", params={"label": f"customer={ANN}"}).text
    assert [txn for txn in map(transaction_id, (4, 3, 2, 1, 0)) if txn in page] == OF_ANN
    page = browser.get(f"/transactions/{OF_ANN[0]}").text
    assert "label=customer%3Dann%2Bshop%40example.org" in page
    assert "hunter2" not in page
