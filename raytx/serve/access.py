"""Access to the HTTP API: bearer tokens, allowed hosts and origins, and the path prefix.

A proxy may forward requests with or without the prefix. But if the API's own paths begin with the
prefix too, as with `/v1`, the proxy must forward the full path, such as `/v1/v1/changes`.
"""

import hmac
import re
from base64 import b64decode
from collections.abc import Iterable
from functools import lru_cache, partial
from http import HTTPStatus
from typing import Final

from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send

from raytx.errors import ErrorCode, config_error
from raytx.serve.documents import RequestError
from raytx.serve.tokens import TOKEN_CHARS_MIN, Caller, Token
from raytx.web_safety.hosts import WRONG_HOST, is_own_host
from raytx.web_safety.token_file import AccessToken

ANY_HOST: Final = "*"
HOSTS_KEPT: Final = 64
_ORIGIN: Final = re.compile(r"(([a-z][a-z0-9+.-]*)://[a-z0-9._:\[\]-]+)/?")
_UNLIMITED: Final = Caller()
_PREFIX: Final = re.compile(r"(/[\w~-][\w.~-]*)+", re.ASCII)


class HttpAccess:
    """Checks that a request is allowed before its body is read.

    See `create_app` for the arguments.
    """

    def __init__(
        self,
        token: str | None,
        allowed_hosts: Iterable[str],
        allowed_origins: Iterable[str] = (),
        tokens: Iterable[Token] | None = None,
    ) -> None:
        if token is not None and len(token) < TOKEN_CHARS_MIN:
            raise config_error(
                f"the token of the HTTP API must have at least {TOKEN_CHARS_MIN} characters: "
                "generate one with `openssl rand -hex 32`"
            )
        self._callers = _callers_by_secret(token, tokens)
        self._token_file: AccessToken | None = None
        has_token = bool(self._callers)
        self._origins = [_checked_origin(origin, has_token=has_token) for origin in allowed_origins]
        names = frozenset(name.lower() for name in allowed_hosts)
        self._any_host = ANY_HOST in names
        # Cache the result, because most requests name the same host.
        self._is_own = lru_cache(HOSTS_KEPT)(
            partial(is_own_host, names=names | {"localhost"}, any_address=False)
        )

    def follow(self, token_file: AccessToken) -> None:
        """From now on, accept only the token that this file has when a request arrives."""
        self._token_file = token_file

    def middleware(self) -> list[Middleware]:
        cors = Middleware(
            CORSMiddleware,
            allow_origins=self._origins,
            allow_methods=["GET", "POST"],
            allow_headers=["*"],
            expose_headers=["Location", "Retry-After"],
        )
        return [cors] if self._origins else []

    def check(self, request: Request) -> Caller:
        if not self._callers:
            self._check_origin(request)
            return _UNLIMITED
        kind, _, given = request.headers.get("authorization", "").partition(" ")
        sent = given.strip().encode() if kind.lower() == "bearer" else b""
        if caller := self._caller_with(sent):
            return caller
        problem = "the token is missing or wrong: send the header Authorization: Bearer TOKEN"
        raise _denied(HTTPStatus.UNAUTHORIZED, "Authorization", problem)

    def may_read_docs(self, request: Request) -> bool:
        """Accept any token, also as the password for which a browser asks its user.

        No other route accepts a password, because a browser would add it to other sites' requests.
        """
        kind, _, given = request.headers.get("authorization", "").partition(" ")
        sent = _password_in(given) if kind.lower() == "basic" else given.strip().encode()
        return not self._callers or self._caller_with(sent) is not None

    def _caller_with(self, sent: bytes) -> Caller | None:
        if self._token_file is not None:
            is_valid = self._token_file.matches(sent.decode(errors="replace"))
            return _UNLIMITED if is_valid else None
        known = self._callers.items()
        return next((caller for secret, caller in known if hmac.compare_digest(sent, secret)), None)

    def _check_origin(self, request: Request) -> None:
        """Refuse requests that a web site sends through a browser on this machine."""
        host = request.headers.get("host", "")
        origin = request.headers.get("origin")
        # Check the Host header, because DNS rebinding can make another site's host name resolve to
        # this server.
        if not self._any_host and not self._is_own(host):
            problem = "this server has no token and does not accept that host name"
            remedy = "use the server's IP address, or allow the host name if it is correct"
            raise _denied(WRONG_HOST, "Host", f"{problem}: {remedy}")
        if (
            origin is not None
            and origin not in self._origins
            and origin.partition("://")[2] != host
        ):
            problem = (
                "another web site sent this request: allow its origin, or give the server a token"
            )
            raise _denied(HTTPStatus.FORBIDDEN, "Origin", problem)


def _callers_by_secret(token: str | None, tokens: Iterable[Token] | None) -> dict[bytes, Caller]:
    callers = {} if token is None else {token.encode(): _UNLIMITED}
    for known in tokens or ():
        for secret in known.secret:
            if callers.setdefault(secret.encode(), Caller(known)).token is not known:
                raise config_error(f"token {known.name!r}: another token has the same secret")
    # An empty list must not open the API to callers without a token.
    if tokens is not None and not callers:
        raise config_error("tokens: the list is empty: give at least one Token, or omit the list")
    return callers


def _password_in(credentials: str) -> bytes:
    try:
        return b64decode(credentials).partition(b":")[2]
    except ValueError:
        return b""


def _denied(status: int, header: str, problem: str) -> RequestError:
    return RequestError(status, problem, header, ErrorCode.UNAUTHORIZED)


def _checked_origin(origin: str, *, has_token: bool) -> str:
    """Return an origin as browsers send it: in lower case, and without a default port."""
    if origin == ANY_HOST:
        if has_token:
            return origin
        problem = (
            "without a token, any web site could submit transactions: list the allowed origins"
        )
    elif found := _ORIGIN.fullmatch(origin.lower()):
        return found[1].removesuffix({"http": ":80", "https": ":443"}.get(found[2], ""))
    else:
        problem = (
            "write the scheme and the host in ASCII, without a path, such as https://shop.example"
        )
    raise config_error(f"allowed origin {origin!r}: {problem}")


def prefix_middleware(prefix: str) -> list[Middleware]:
    """The middleware for a prefix such as `/shop`; raises E_CONFIG if it is not a path."""
    path = prefix.removesuffix("/")
    if path and not _PREFIX.fullmatch(path):
        raise config_error(
            f"path prefix {prefix!r}: write a path of letters, digits and - _ . ~, such as /shop"
        )
    return [Middleware(_with_prefix, path)] if path else []


def _with_prefix(app: ASGIApp, prefix: str) -> ASGIApp:
    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            mount = scope.get("root_path", "")
            rest = scope["path"].removeprefix(mount)
            if f"{rest}/".startswith(f"{prefix}/"):
                rest = rest.removeprefix(prefix)
            scope = {**scope, "root_path": mount + prefix, "path": mount + prefix + rest}
        await app(scope, receive, send)

    return serve
