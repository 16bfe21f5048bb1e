"""docs/how-to/http-service.md: the example meets the contract, and shows the real request."""

from __future__ import annotations

import asyncio
import importlib
import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx2
import pytest

from raytx import App, HttpService
from raytx.actors.http_service import JsonObject
from raytx.testing import check_app
from raytx.wire.messages import Command, Kind

PAGE = (Path(__file__).resolve().parents[3] / "docs/how-to/http-service.md").read_text()
MODULES = dict(re.findall(r"^```python\n# (\w+)\.py\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL))


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[App]:
    for name, source in MODULES.items():
        (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("points_for_tests").app
    for name in MODULES:
        sys.modules.pop(name, None)


def test_the_example_keeps_the_contract(app: App) -> None:
    reports = check_app(app, cases=20)
    assert [report.ok for report in reports] == [True, True], reports


def test_the_request_in_the_manual_is_the_one_that_is_sent() -> None:
    shown = re.search(r"```text\nPOST / HTTP/1.1\n(.*?)\n\n(.*?)\n```", PAGE, re.DOTALL)
    head, body = shown.groups()
    sent: list[httpx2.Request] = []

    def participant(request: httpx2.Request) -> httpx2.Response:
        sent.append(request)
        return httpx2.Response(202)

    message = json.loads(body)
    service = HttpService(
        "loyalty",
        "http://loyalty",
        operations=["redeem"],
        transport=httpx2.MockTransport(participant),
    )
    transaction, _, step = message["key"].partition("-")
    command = Command(transaction, step, Kind.PREPARE, attempt=1, epoch=1, operation="redeem")
    asyncio.run(service.bound["redeem"].call_external(command, JsonObject(message["request"])))
    assert sent[0].content == body.encode()
    assert (
        dict(line.split(": ") for line in head.splitlines()).items()
        <= {name.decode(): value.decode() for name, value in sent[0].headers.raw}.items()
    )
