"""Tests which errors of an external call count against the provider's health."""

from __future__ import annotations

from email import message_from_string
from io import BytesIO
from itertools import count
from urllib.error import HTTPError

import httpx2
import pytest
import urllib3

from raytx.actors.runtime.providers.call_errors import is_unreachable
from raytx.actors.runtime.providers.provider import Provider
from raytx.definitions.settings import BreakerPolicy
from raytx.rpc.http_connections import HttpAnswer, UnknownEffectError


def of_raytx(headers: dict[str, str], status: int = 500) -> Exception:
    return UnknownEffectError("failed", HttpAnswer(status, httpx2.Headers(headers), b""))


def of_httpx(headers: dict[str, str]) -> Exception:
    request = httpx2.Request("POST", "/")
    response = httpx2.Response(500, headers=headers)
    return httpx2.HTTPStatusError("failed", request=request, response=response)


def of_urllib(headers: dict[str, str]) -> Exception:
    text = "".join(f"{name}: {value}\n" for name, value in headers.items())
    with HTTPError("", 500, "", message_from_string(text), BytesIO()) as error:
        return error


def of_a_handler(headers: dict[str, str]) -> Exception:
    error = RuntimeError("the charge failed")
    error.__cause__ = of_httpx(headers)
    return error


@pytest.mark.parametrize("make", [of_raytx, of_httpx, of_urllib, of_a_handler])
def test_a_replayed_500_neither_opens_nor_closes_the_breaker(make) -> None:
    numbers = count()
    provider = Provider("cards", BreakerPolicy(failures=3), lambda: next(numbers) / 50)

    def admitted_after(headers: dict[str, str]) -> int:
        for _ in range(100):
            provider.failed(f"t{next(numbers)}", make(headers), "answered 500")
        return sum(provider.may_begin() for _ in range(20))

    assert admitted_after({"Idempotent-Replayed": "true"}) == 20
    # An open breaker allows three probes per second.
    assert admitted_after({}) <= 3
    assert admitted_after({"idempotent-replayed": "true"}) <= 3


@pytest.mark.parametrize(
    ("error", "counts"),
    [
        (of_raytx({}, 501), False),
        (of_raytx({}, 502), True),
        (httpx2.LocalProtocolError("illegal header value"), False),
        (httpx2.UnsupportedProtocol("no scheme"), False),
        (httpx2.RemoteProtocolError("server disconnected"), True),
        (urllib3.exceptions.LocationParseError("http://["), False),
        (urllib3.exceptions.ProtocolError("connection aborted"), True),
    ],
)
def test_an_error_specific_to_one_request_does_not_count(error: Exception, counts: bool) -> None:
    assert is_unreachable(error) is counts
