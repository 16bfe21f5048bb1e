"""What the connections of a burst cost the requests after it."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest
from httpcore2 import AsyncHTTPConnection

from raytx.orchestrator.rpc import http_connections
from raytx.orchestrator.rpc.http_connections import Connections
from unit.actors.http_server import answer, served

BURST = 20
# They outlive the event loops of their tests, whose end closes them
KEPT: list[Connections] = []


async def calls_after_a_burst(method: str) -> tuple[int, int]:
    """How often one more request calls this method of a connection, and how many were opened."""
    async with served(answer(200)) as server:
        KEPT.append(connections := Connections(server.url, 60, None))
        await asyncio.gather(*(connections.send({}, b"x") for _ in range(BURST)))
        real = getattr(AsyncHTTPConnection, method)
        with patch.object(AsyncHTTPConnection, method, autospec=True, side_effect=real) as counted:
            await connections.send({}, b"x")
    return counted.call_count, server.connections


async def test_a_request_polls_only_its_own_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_connections, "IDLE_S_MAX", 600)
    polls, opened = await calls_after_a_burst("has_expired")
    assert polls <= 2
    assert opened == BURST


async def test_connections_that_were_idle_too_long_are_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http_connections, "IDLE_S_MAX", 600)
    times_s = iter([0] * BURST)
    monkeypatch.setattr(http_connections, "monotonic", lambda: next(times_s, 601))
    assert await calls_after_a_burst("aclose") == (BURST, BURST + 1)
