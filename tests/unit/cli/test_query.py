"""`raytx query` with a fake client."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any, Self

import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from raytx.client.handle import QueryHandle
from raytx.definitions.definition import encode_plain
from raytx.errors import DefiniteError, IndefiniteError, RaytxError
from unit.serve.till import APP

ANSWER = {"balance_minor": 30, "card_token": "tok_1", "owner": "zoë"}


class Client:
    """Echoes each query, and fails for the given service names."""

    deployment = SimpleNamespace(app=APP)

    def __init__(self, _deployment: object) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None: ...

    def query(self, service: str, name: str, request: Any, *, timeout_s: float) -> QueryHandle:
        if service == "till":
            handle = QueryHandle()
            known = APP.by_service[service].bound_queries[name]
            handle.settle(known.reply({}, encode_plain(request)), None)
            return handle
        errors: dict[str, RaytxError] = {
            "refuses": DefiniteError("UNKNOWN_ACCOUNT", "ann was never opened"),
            "is silent": IndefiniteError("E_UNREACHABLE", "no answer"),
        }
        handle = QueryHandle()
        asked = {"asked": [service, name, request, timeout_s]}
        error = errors.get(service)
        handle.settle(None if error else encode_plain(ANSWER | asked), error)
        return handle


@pytest.fixture(autouse=True)
def deployment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raytx.client.client.Client", Client)
    monkeypatch.setattr("raytx.deploy.connection.attachment.attach", lambda data, _app: data)


def run(*arguments: str) -> Any:
    return CliRunner().invoke(build_cli("raytx.actors.shop:app"), ["query", *arguments])


def test_the_answer_is_printed_as_json_without_secrets() -> None:
    result = run("payment", "balance", '{"account": "ann"}', "--timeout", "3")
    assert result.exit_code == 0
    shown = ANSWER | {
        "card_token": "[redacted]",
        "asked": ["payment", "balance", {"account": "ann"}, 3.0],
    }
    assert json.loads(result.stdout) == shown
    assert "zoë" in result.stdout
    assert result.stdout.count("\n") > 5
    result = run("payment", "balance", "--json")
    assert json.loads(result.stdout)["asked"] == ["payment", "balance", {}, 10.0]
    assert result.stdout.count("\n") == 1


@pytest.mark.parametrize(
    ("arguments", "code", "says"),
    [
        (["refuses", "balance"], 2, "error UNKNOWN_ACCOUNT: ann was never opened"),
        (["is silent", "balance"], 3, "error E_UNREACHABLE: no answer"),
        (["payment", "balance", "ann"], 2, "error E_INVALID_INPUT: JSON: line 1: not JSON"),
        (["till", "quote", "[]"], 2, "error E_INVALID_INPUT: quote: it must be a JSON object"),
        (
            ["payment", "balance", ""],
            2,
            "E_INVALID_INPUT: JSON: line 1: the input contains no JSON",
        ),
        (["payment", "balance", "\udcff"], 2, "error E_INVALID_INPUT: JSON: "),
        (["payment"], 2, "Missing argument 'NAME'"),
    ],
)
def test_query_errors_are_reported(arguments: list[str], code: int, says: str) -> None:
    result = run(*arguments)
    assert result.exit_code == code, result.stderr
    assert says in result.stderr, result.stderr


@pytest.mark.parametrize("amount", ["1.234567890123456789", "19.90", "20000000000000000000", "7"])
def test_numbers_keep_their_precision_and_the_answer_uses_its_models_json_form(amount: str) -> None:
    result = run("till", "quote", f'{{"amount": {amount}}}', "--json")
    assert json.loads(result.stdout) == {"paidAmount": amount, "lasts": 60.0}


def test_a_number_that_would_lose_precision_is_refused_and_its_field_is_named() -> None:
    result = run("till", "quote", '{"amount": 1, "count": 20000000000000000000}')
    assert result.exit_code == 2
    assert "quote: count: an integer must fit in 64 bits" in result.stderr
