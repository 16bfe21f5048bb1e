"""Transactions are listed by label through the client, HTTP, the console and the command line."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import json

import httpx2
import pytest
from typer.testing import CliRunner

from raytx import DefiniteError, TransactionQuery
from raytx.cli.main import cli
from raytx.console.security import Access
from raytx.serve.app import create_app
from unit.console.site import ConsoleSite, transaction_id
from unit.serve.api import URL
from unit.serve.app_search_fixtures import (
    ANN,
    OF_ANN,
    client,  # noqa: F401 - a fixture
)


@pytest.fixture
def http(client):
    return httpx2.AsyncClient(transport=httpx2.ASGITransport(create_app(client)), base_url=URL)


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
    assert (answer.is_client_error, answer.json()["field"]) == (True, field)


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
