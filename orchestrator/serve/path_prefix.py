"""Serves the HTTP API under a path prefix, behind a proxy that strips the prefix or keeps it."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from starlette.middleware import Middleware

from raytx.orchestrator.errors import DefiniteError, ErrorCode

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

_PREFIX: Final = re.compile(r"(/[\w~-][\w.~-]*)+", re.ASCII)


def prefix_middleware(prefix: str) -> list[Middleware]:
    """The middleware for a prefix such as `/shop`; none for "".

    Raises:
        DefiniteError: E_CONFIG: it is not a path.
    """
    path = prefix.removesuffix("/")
    if path and not _PREFIX.fullmatch(path):
        raise DefiniteError(
            ErrorCode.CONFIG,
            f"path prefix {prefix!r}: write a path of letters, digits and - _ . ~, such as /shop",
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
