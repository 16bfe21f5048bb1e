"""`raytx signal` checks the body against the event's model before it sends anything."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from raytx.storage.data_directory import DataDirectory
from unit.console import market
from unit.console.site import write_log


@pytest.fixture
def client(tmp_path, monkeypatch: pytest.MonkeyPatch) -> Any:
    place = DataDirectory(tmp_path / "data")
    write_log(place, market.flow_records(), services=market.app.by_service)
    found = MagicMock(deployment=SimpleNamespace(app=market.app, place=place))
    found.__enter__.return_value = found
    monkeypatch.setattr("raytx.client.client.Client", lambda _: found)
    monkeypatch.setattr("raytx.deploy.connection.attachment.attach", lambda data, _app: data)
    return found


def send(key: str, body: str) -> Any:
    return CliRunner().invoke(build_cli(market.PATH), ["signal", key, "approval", body])


@pytest.mark.parametrize("key", ["order-0", "not submitted yet"])
@pytest.mark.parametrize(
    ("body", "error"),
    [
        ('{"approved": false, "reasn": "too dear"}', '"reasn": write reason'),
        ('{"approved": false, "Reason": "too dear"}', '"Reason": write reason'),
        ('{"aproved": true}', '"aproved": write approved'),
        ('{"aproved": true, "price": 19.90}', '"aproved": write approved'),
    ],
)
def test_a_misspelt_field_is_named(client: Any, key: str, body: str, error: str) -> None:
    result = send(key, body)
    assert result.stderr == f"error E_INVALID_INPUT: event approval: unknown member {error}\n"
    assert (result.exit_code, client.signal.called) == (2, False)


@pytest.mark.parametrize(
    "body", ['{"approved": true, "id": 7}', '{"approved": true, "reason": "", "reasons": []}']
)
def test_other_unknown_fields_are_ignored_as_in_an_input(client: Any, body: str) -> None:
    assert send("order-0", body).exit_code == 0
    assert client.signal.call_count == 1
