"""docs/examples/loyalty.mjs, a participant in Node, with the service that calls it."""

from __future__ import annotations

import asyncio
import base64
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from providers.loyalty import NEW, OLD, loyalty
from raytx import HttpService, Refused
from raytx.actors.http_service import JsonObject
from raytx.errors import IndefiniteError
from raytx.wire.messages import Command, Kind


def send(url: str, kind: Kind, step: str, amount: int = 300, secret: str = OLD):
    """Send one message; each runs on an event loop of its own."""
    service = HttpService("loyalty", url, operations=["redeem"], secret=secret)
    request = JsonObject({"customer": "ann", "amount": amount})
    command = Command("t", step, kind, attempt=1, epoch=1, operation="redeem")
    found = asyncio.run(service.bound["redeem"].call_external(command, request))
    return found.root if isinstance(found, JsonObject) else found


def test_points_are_held_spent_and_returned(tmp_path: Path) -> None:
    ledger = tmp_path / "ledger"
    with loyalty(ledger) as url:
        assert send(url, Kind.PREPARE, "one") == {"left": 700}
        assert send(url, Kind.PREPARE, "one") == {"left": 700}
        refused = send(url, Kind.PREPARE, "two", 800)
        assert refused == Refused("TOO_FEW_POINTS", "ann is short by 100")
        assert send(url, Kind.PREPARE, "three", 700) == {"left": 0}
        assert send(url, Kind.ROLLBACK, "three") is None
    with ledger.open("ab") as file:
        file.write('["t-four-prepare",{"customer":"é'.encode()[:-1])
    # Even if it is killed while writing a line, the participant remembers its answers.
    for _ in range(2):
        with loyalty(ledger) as url:
            assert send(url, Kind.COMMIT, "one") is None
            assert send(url, Kind.COMMIT, "three").code == "NOT_HELD"
            assert send(url, Kind.ROLLBACK, "late") is None
            assert send(url, Kind.PREPARE, "late").code == "UNDONE"
            assert send(url, Kind.PREPARE, "four", 701).message == "ann is short by 1"


def test_simultaneous_calls_with_one_key_take_effect_once(tmp_path: Path) -> None:
    with loyalty(tmp_path / "ledger") as url, ThreadPoolExecutor(8) as threads:

        def at_once(kind: Kind, step: str) -> list[object]:
            return list(threads.map(lambda _: send(url, kind, step), range(8)))

        assert at_once(Kind.PREPARE, "one") == [{"left": 700}] * 8
        assert at_once(Kind.COMMIT, "one") == [None] * 8
        assert at_once(Kind.PREPARE, "two") == [{"left": 400}] * 8
        assert at_once(Kind.ROLLBACK, "two") == [None] * 8
        assert send(url, Kind.PREPARE, "three", 700) == {"left": 0}


def test_the_example_accepts_only_requests_signed_with_one_of_its_secrets(tmp_path: Path) -> None:
    with loyalty(tmp_path / "ledger", f"{NEW} {OLD}") as url:
        assert send(url, Kind.PREPARE, "one", 1) == {"left": 999}
        assert send(url, Kind.PREPARE, "two", 1, NEW) == {"left": 998}
        other = f"whsec_{base64.b64encode(bytes(32)).decode()}"
        with pytest.raises(IndefiniteError, match="have the same secret"):
            send(url, Kind.PREPARE, "three", 1, other)
        with pytest.raises(IndefiniteError, match="requests are not signed"):
            send(url, Kind.PREPARE, "three", 1, "")
    assert len((tmp_path / "ledger").read_text().splitlines()) == 2
