"""Which aborts count as bugs, as outages and as business."""

import asyncio
from urllib.error import URLError

import httpx2
import pytest
from pydantic import BaseModel

from raytx import Call, Service
from raytx.actors.runtime.providers.async_calls import AsyncCalls, CallsOnSameLoop
from raytx.actors.runtime.providers.provider import Provider
from raytx.actors.runtime.steps.work import Work
from raytx.admin.health.abort_kinds import abort_kind
from raytx.definitions.definition import encode_plain
from raytx.definitions.settings import BreakerPolicy
from raytx.rpc.http_connections import HttpAnswer, UnknownEffectError
from raytx.wire.messages import Command, Kind

LAST = "step 'pay' failed at cards, attempts: 5; last: E_SERVICE_ERROR: "


@pytest.mark.parametrize(
    ("code", "message", "kind"),
    [
        ("DECLINED", f"{LAST}KeyError: 'a'", "business"),
        ("E_CANCELLED", "", "business"),
        ("E_TOO_LITTLE", "", "business"),
        ("E_FLOW_FAILED", "", "bug"),
        ("E_SERVICE_UNAVAILABLE", f"{LAST}KeyError: 'Timeout' (a.py, line 3, in f)", "bug"),
        ("E_SERVICE_UNAVAILABLE", f"{LAST}AssertionError (a.py, line 3, in f)", "bug"),
        ("E_SERVICE_UNAVAILABLE", f"{LAST}ConnectError: refused (a.py, line 3, in f)", "outage"),
        ("E_SERVICE_UNAVAILABLE", f"{LAST}a simulated transient failure", "outage"),
        ("E_SERVICE_UNAVAILABLE", "cards did not answer step 'pay' after 5 attempts", "outage"),
        ("E_TIMEOUT", "", "outage"),
    ],
)
def test_an_abort_is_classified_by_its_code_and_last_exception(code, message, kind) -> None:
    assert abort_kind(code, message) == kind


class Blank(BaseModel): ...


async def reply_after(error: Exception):
    class Cards(Service):
        name = "cards"

        async def perform_pay(self, call: Call, request: Blank) -> Blank:
            raise error

    done = asyncio.Future()
    options = {"thread": CallsOnSameLoop(), "provider": Provider("cards", BreakerPolicy())}
    calls = AsyncCalls("cards", Cards().bound, len, done.set_result, done.set_exception, **options)
    calls.start(
        Work(
            Command(
                "t",
                "pay",
                Kind.PERFORM,
                attempt=1,
                epoch=1,
                operation="pay",
                request=encode_plain({}),
            ),
            "shard-0",
        )
    )
    return (await done)[0].reply


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (
            httpx2.HTTPStatusError("x" * 5_000, request=None, response=httpx2.Response(503)),
            "outage",
        ),
        (httpx2.HTTPStatusError("failed", request=None, response=httpx2.Response(400)), "bug"),
        (httpx2.ReadError(""), "outage"),
        (URLError(ConnectionRefusedError()), "outage"),
        (UnknownEffectError("answered 502", HttpAnswer(502, {}, b"")), "outage"),
        (KeyError(503), "bug"),
    ],
)
def test_a_providers_outage_is_no_bug_whether_it_aborts_or_parks(error, kind) -> None:
    reply = asyncio.run(reply_after(error))
    assert abort_kind("E_SERVICE_UNAVAILABLE", LAST + reply.message) == kind
    assert abort_kind(reply.code, reply.message) == kind
