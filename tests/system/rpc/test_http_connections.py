"""Outgoing HTTP: headers, logins, proxies, compressed answers, and the cost of connections."""

from __future__ import annotations

import asyncio
import base64
import gzip
from importlib.metadata import version
from unittest.mock import patch

import pytest
from httpcore2 import AsyncHTTPConnection

from raytx.errors import DefiniteError
from raytx.limits import RESULT_BYTES_MAX
from raytx.rpc import http_connections
from raytx.rpc.http_connections import Connections, HttpAnswer, UnknownEffectError, configured_proxy
from system.actors.http_server import answer, served

BURST = 20
# These objects outlive their tests' event loops, which close them on shutdown.
KEPT: list[Connections] = []


async def calls_after_a_burst(method: str) -> tuple[int, int]:
    """Count one more request's calls to a connection method, and the connections opened."""
    async with served(answer(200)) as server:
        connections = Connections(server.url, 60, None)
        KEPT.append(connections)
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


async def send(url: str) -> HttpAnswer:
    connections = Connections(url, 60, None)
    KEPT.append(connections)
    return await connections.send({}, b"x")


def basic(login: str) -> str:
    return f"Basic {base64.b64encode(login.encode()).decode()}"


@pytest.mark.parametrize(
    ("written", "meant"),
    [("ann:p%40ss%2F%C3%A9", "ann:p@ss/é"), ("ann:a@b:c", "ann:a@b:c"), ("token", "token:")],
)
async def test_a_request_has_a_user_agent_and_the_login_of_its_url(written, meant) -> None:
    async with served(answer(200)) as server:
        await send(server.url.replace("//", f"//{written}@"))
        await send(f"{server.url}/ann@example.org")
    with_login, without = (one.headers for one in server.requests)
    assert with_login["user-agent"] == f"raytx/{version('raytx')}"
    assert with_login["authorization"] == basic(meant)
    assert with_login["host"] == without["host"]
    assert "authorization" not in without


NOW = "Sun, 06 Nov 1994 08:49:37 GMT"


@pytest.mark.parametrize(
    ("text", "wait_ms"),
    [
        ("30", 30_000),
        ("1.5", 1_500),
        ("9" * 400, 3_600_000),
        ("Sun, 06 Nov 1994 08:51:37 GMT", 120_000),
        ("Sunday, 06-Nov-94 08:51:37 GMT", 120_000),
        ("Sun Nov  6 08:51:37 1994", 120_000),
        ("Sun, 06 Nov 1994 08:00:00 GMT", 0),
        ("Sun, 06 Nov 99999999999999999999 08:00:00 GMT", 0),
        ("-5", 0),
        ("soon", 0),
        ("", 0),
    ],
    ids=lambda value: str(value)[:40],
)
def test_retry_after_may_be_seconds_or_a_date_on_the_servers_clock(text: str, wait_ms: int) -> None:
    assert HttpAnswer(503, {"Retry-After": text, "Date": NOW}, b"").retry_after_ms == wait_ms


def test_without_a_date_header_the_local_clock_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_connections.time, "time", lambda: 784_111_770)
    assert HttpAnswer(429, {"Retry-After": NOW}, b"").retry_after_ms == 7_000


@pytest.mark.parametrize(
    ("content", "length"),
    [
        (gzip.compress(b"ab") + gzip.compress(b"c"), 3),
        (gzip.compress(bytes(1 << 20)) * 1_000, RESULT_BYTES_MAX + 1),
        (gzip.compress(b"abc")[:-4], 0),
        (b"abc", 0),
    ],
    ids=["two members", "a gigabyte", "cut off", "not compressed"],
)
async def test_gzip_is_decompressed_only_up_to_the_limit(content: bytes, length: int) -> None:
    async with served(answer(200, content, "content-encoding: GZIP")) as server:
        assert len((await send(server.url)).content) == length


async def test_requests_to_other_machines_go_through_the_proxy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with served(answer(204), answer(407)) as proxy, served(answer(200)) as local:
        address = proxy.url.removesuffix("/loyalty")
        monkeypatch.setenv("RAYTX_PROXY", address.replace("//", "//ann:hunter2@"))
        assert (await send(local.url)).status == 200
        assert (await send("http://bank.invalid/hold")).status == 204
        with pytest.raises(UnknownEffectError, match="proxy in RAYTX_PROXY answered 407") as raised:
            await send("https://bank.invalid/hold")
    assert [(one.method, one.target) for one in proxy.requests] == [
        ("POST", "http://bank.invalid/hold"),
        ("CONNECT", "bank.invalid:443"),
    ]
    assert {one.headers["proxy-authorization"] for one in proxy.requests} == {basic("ann:hunter2")}
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("host", "is_direct"),
    [
        ("corp.example", True),
        ("bank.corp.example", True),
        ("loyalty", True),
        ("::1", True),
        ("localhost", True),
        ("megacorp.example", False),
    ],
)
def test_listed_hosts_bypass_the_proxy(host, is_direct, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAYTX_NO_PROXY", ".Corp.example, loyalty")
    assert http_connections._bypasses_proxy(host) is is_direct


def test_an_invalid_proxy_setting_is_reported_without_showing_its_value(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAYTX_PROXY", "ann:hunter2@proxy:3128")
    with pytest.raises(DefiniteError, match="E_CONFIG: RAYTX_PROXY must be http://") as raised:
        configured_proxy()
    assert "hunter2" not in str(raised.value)
