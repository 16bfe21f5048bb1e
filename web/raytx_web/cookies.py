"""Passes cookies from the responses of an envelope to its later requests, as a client would."""

import urllib.request
from dataclasses import replace
from email.message import Message
from http.cookiejar import CookieJar
from types import SimpleNamespace
from typing import Any

from .envelope import Request, Response


class Cookies(CookieJar):
    """Has only the cookies that this envelope has set. A request brings the older ones with it."""

    def __init__(self) -> None:
        super().__init__()
        self._deleted: set[str | None] = set()

    def added_to(self, request: Request) -> Request:
        if request.cookies is None or not (self or self._deleted):
            return request
        sent = urllib.request.Request(request.url)  # noqa: S310 - it is never opened
        self.add_cookie_header(sent)
        fixed = set(request.cookies.fixed)
        new = [one for one in _split(sent.get_header("Cookie", "")) if _name(one) not in fixed]
        outdated = {*map(_name, new), *self._deleted} - fixed
        old = _split(dict(request.headers).get("cookie", ""))
        text = "; ".join([*(one for one in old if _name(one) not in outdated), *new])
        others = [header for header in request.headers if header[0] != "cookie"]
        return replace(request, headers=[*others, ("cookie", text)] if text else others)

    def note(self, request: Request, response: Response) -> None:
        headers = Message()
        for name, value in response.headers:
            if name.lower() == "set-cookie":
                headers[name] = value
        if headers and request.cookies is not None:
            received: Any = SimpleNamespace(info=lambda: headers)
            self.extract_cookies(received, urllib.request.Request(request.url))  # noqa: S310

    def clear(
        self, domain: str | None = None, path: str | None = None, name: str | None = None
    ) -> None:
        """The jar calls this for a cookie that a response has expired."""
        self._deleted.add(name)
        super().clear(domain, path, name)


def _split(header: str) -> list[str]:
    return header.split("; ") if header else []


def _name(cookie: str) -> str:
    return cookie.partition("=")[0]
