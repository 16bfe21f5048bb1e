"""Encodes a flow's cookies, so that they can follow the flow to another lane or worker."""

from collections.abc import Mapping
from http.cookiejar import Cookie
from typing import Any

import httpx2
import msgspec


def encode_cookies(jars: Mapping[int, httpx2.Cookies]) -> bytes:
    """`jars` has the cookies after each step, by the step's position."""
    fields = {at: [vars(cookie) for cookie in cookies.jar] for at, cookies in jars.items()}
    return msgspec.msgpack.encode(fields, enc_hook=str)


def decode_cookies(encoded: bytes) -> dict[int, httpx2.Cookies]:
    return {at: _jar_of(fields) for at, fields in msgspec.msgpack.decode(encoded).items()}


def _jar_of(encoded: list[dict[str, Any]]) -> httpx2.Cookies:
    cookies = httpx2.Cookies()
    for fields in encoded:
        cookies.jar.set_cookie(Cookie(rest=fields.pop("_rest"), **fields))
    return cookies
