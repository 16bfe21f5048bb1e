"""The console as a web application: routes, rendering, and the pages for errors."""

from __future__ import annotations

import json
import time
from datetime import datetime
from functools import cache
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from raytx.orchestrator.admin.number_text import (
    UNKNOWN,
    age,
    format_duration,
    local_time,
    number,
    zone_label,
    zone_of,
)
from raytx.orchestrator.console import pages
from raytx.orchestrator.console.actions import ActionPages
from raytx.orchestrator.console.connection import ConnectionState
from raytx.orchestrator.console.pages import FirstSeen
from raytx.orchestrator.console.security import NAME_DEFAULT, WRONG_HOST, Guard, RequestRefused
from raytx.orchestrator.errors import CATALOGUE, DefiniteError, ErrorCode, RaytxError
from raytx.orchestrator.telemetry.event_log import iso
from raytx.orchestrator.values.redaction import redact

if TYPE_CHECKING:
    from collections.abc import Callable

    from starlette.requests import Request
    from starlette.types import ASGIApp

    from raytx.orchestrator.console.connection import Connection
    from raytx.orchestrator.console.queries import Queries
    from raytx.orchestrator.console.security import Access

# The browser's time zone, stored by the pages' script
ZONE_COOKIE = "raytx_zone"
_STATUS_OF = {
    ErrorCode.UNKNOWN: 404,
    ErrorCode.UNREACHABLE: 503,
    ErrorCode.STORE_REFUSED: 503,
    ErrorCode.PENDING: 504,
}


def build_site(queries: Queries, connection: Connection, access: Access) -> ASGIApp:
    """The console.

    Args:
        queries: reads the data directory.
        connection: the connection to the deployment.
        access: who may use the console.
    """
    return Site(queries, connection, access).guard


class Site:
    """What all pages share.

    Attributes:
        guard: the ASGI application.
        first_seen: when each alert was first seen.
    """

    def __init__(self, queries: Queries, connection: Connection, access: Access) -> None:
        self.queries, self.connection, self.access = queries, connection, access
        self.first_seen = FirstSeen()
        self._templates = _templates()
        actions = ActionPages(self)
        routes = [
            *(Route(path, self._endpoint(page)) for path, page in pages.ROUTES.items()),
            Route("/acts", actions.act, methods=["POST"]),
            Route("/acts/new", actions.ask),
            Route("/acts/results/{number}", actions.result),
            Route("/login", actions.login_page),
            Route("/login", actions.login, methods=["POST"]),
            Route("/logout", actions.logout, methods=["POST"]),
            Mount("/static", StaticFiles(packages=[("raytx.orchestrator.console", "static")])),
        ]
        handlers: dict[Any, Any] = {
            RaytxError: self._raytx_error,
            RequestRefused: self._refusal,
            HTTPException: self._http_error,
            500: self._bug,
        }
        self.guard = Guard(
            Starlette(routes=routes, exception_handlers=handlers),
            access,
            self._refusal,
            _login_redirect,
        )

    @property
    def can_act(self) -> bool:
        """Whether operator actions are possible now."""
        return self.connection.status.state is ConnectionState.ATTACHED

    def now_ms(self) -> int:
        """Unix time, ms."""
        return time.time_ns() // 1_000_000

    def zone_name(self, request: Request) -> str:
        """The browser's time zone; UTC if it has not sent one, or this machine does not know it."""
        return str(getattr(zone_of(request.cookies.get(ZONE_COOKIE, "")), "key", "UTC"))

    def render(
        self, request: Request, template: str, status_code: int = 200, **context: Any
    ) -> Response:
        """A page, or only the part that changes if the page's own script asks for it."""
        now_ms, zone_name = self.now_ms(), self.zone_name(request)
        zone = zone_of(zone_name)
        values = {
            "path": request.url.path,
            "user": request.state.user or NAME_DEFAULT,
            "is_logged_in": bool(request.state.user),
            "has_token": self.access.token is not None,
            "may_read": self.access.may_read(request),
            "form_token": request.state.form_token,
            "data": self.queries.place.data,
            "connection": self.connection.status,
            "can_act": self.can_act,
            "is_app_outdated": self.queries.is_app_outdated,
            "now_ms": now_ms,
            "zone_name": zone_name,
            "zone_label": zone_label(datetime.now(zone)),
            "clock": lambda at_ms: local_time(at_ms, zone, now_ms),
            "ago": lambda at_ms: age(at_ms, now_ms),
            "layout": "fragment.html" if "x-fragment" in request.headers else "base.html",
            **context,
        }
        return HTMLResponse(self._templates.get_template(template).render(values), status_code)

    def _endpoint(self, page: Callable[[Site, Request], Response]) -> Callable[[Request], Response]:
        def endpoint(request: Request) -> Response:
            return page(self, request)

        return endpoint

    def _problem(
        self,
        request: Request,
        status: int,
        problem: str,
        remedy: str,
        code: str = "",
        **context: Any,
    ) -> Response:
        values = {"status": status, "problem": problem, "remedy": remedy, "code": code, **context}
        return self.render(request, "problem.html", status, **values)

    def _refusal(self, request: Request, refused: Exception) -> Response:
        assert isinstance(refused, RequestRefused)
        # Under a wrong host name, a page of another site may be able to read the response
        hidden: dict[str, Any] = {"may_read": False} if refused.status == WRONG_HOST else {}
        return self._problem(request, refused.status, refused.problem, refused.remedy, **hidden)

    def _raytx_error(self, request: Request, error: Exception) -> Response:
        assert isinstance(error, RaytxError)
        status = _STATUS_OF.get(error.code, 400 if isinstance(error, DefiniteError) else 503)  # type: ignore[call-overload]
        return self._problem(
            request, status, redact(error.message), _remedy_of(error.code), error.code
        )

    def _http_error(self, request: Request, error: Exception) -> Response:
        assert isinstance(error, HTTPException)
        problems = {404: "There is no such page.", 405: "This address does not support that."}
        response = self._problem(
            request,
            error.status_code,
            problems.get(error.status_code, str(error.detail)),
            "Start from the overview.",
        )
        response.headers.update(error.headers or {})
        return response

    def _bug(self, request: Request, _: Exception) -> Response:
        return self._problem(
            request,
            500,
            "This page failed because of a bug in the console.",
            "Transactions are not affected. Please report the traceback in the console's terminal.",
        )


def code_marked(text: str) -> Markup:
    """A sentence that starts with a capital; text between backticks becomes code."""
    parts = [escape(part) for part in f"{text[:1].upper()}{text[1:]}".split("`")]
    return Markup("").join(
        Markup("<code>{}</code>").format(part) if index % 2 else part
        for index, part in enumerate(parts)
    )


@cache
def _templates() -> Environment:
    templates = Environment(
        loader=PackageLoader("raytx.orchestrator.console"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    templates.globals["unknown"] = UNKNOWN
    templates.filters.update(
        iso=iso,
        duration=format_duration,
        pretty=lambda value: json.dumps(value, indent=2, ensure_ascii=False, default=str),
        redact=redact,
        code_marked=code_marked,
        number=number,
        remedy=_remedy_of,
    )
    return templates


def _remedy_of(code: str) -> str:
    """What to do about an error code of raytx; "" for the codes of an app."""
    entry = CATALOGUE.get(code)  # type: ignore[call-overload]  # a text may be no code
    return f"{entry.remedy}." if entry else ""


def _login_redirect(request: Request) -> Response:
    here = request.url.path + (f"?{request.url.query}" if request.url.query else "")
    return RedirectResponse(f"/login?next={quote(here, safe='')}", 303)
