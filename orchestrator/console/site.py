"""The console as a web application: its routes and error pages."""

from functools import partial
from typing import Any

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from raytx.orchestrator.console.actions import ActionPages
from raytx.orchestrator.console.connection import Connection
from raytx.orchestrator.console.event_form import event_page
from raytx.orchestrator.console.pages import ROUTES, Site, remedy_of
from raytx.orchestrator.console.queries import Queries
from raytx.orchestrator.console.security import WRONG_HOST, Access, Guard, RequestRefused
from raytx.orchestrator.errors import DefiniteError, ErrorCode, RaytxError
from raytx.orchestrator.values.redaction import redact

_STATUS_OF = {
    ErrorCode.UNKNOWN: 404,
    ErrorCode.UNKNOWN_EVENT: 404,
    ErrorCode.UNREACHABLE: 503,
    ErrorCode.STORE_REFUSED: 503,
    ErrorCode.PENDING: 504,
}


def build_site(queries: Queries, connection: Connection, access: Access) -> ASGIApp:
    site = Site(queries, connection, access)
    actions = ActionPages(site)
    routes = [
        *(Route(path, partial(page, site)) for path, page in ROUTES.items()),
        Route(
            "/transactions/{transaction}/events/{event}",
            partial(event_page, site),
            methods=["GET", "POST"],
        ),
        Route("/acts", actions.act, methods=["POST"]),
        Route("/acts/new", actions.ask),
        Route("/acts/results/{number}", actions.result),
        Route("/login", actions.login_page),
        Route("/login", actions.login, methods=["POST"]),
        Route("/logout", actions.logout, methods=["POST"]),
        Mount("/static", StaticFiles(packages=[("raytx.orchestrator.console", "static")])),
    ]
    handlers: dict[Any, Any] = {
        RaytxError: partial(_raytx_error, site),
        RequestRefused: partial(_refusal, site),
        HTTPException: partial(_http_error, site),
        500: partial(_bug, site),
    }
    pages = Starlette(routes=routes, exception_handlers=handlers)
    return Guard(pages, access, partial(_refusal, site))


def _problem(
    site: Site, request: Request, status: int, problem: str, remedy: str, **more: Any
) -> Response:
    values = {"status": status, "problem": problem, "remedy": remedy, "code": "", **more}
    return site.render(request, "problem.html", status, **values)


def _refusal(site: Site, request: Request, refused: RequestRefused) -> Response:
    # Under a wrong host name, a page of another site may be able to read the response
    hidden: dict[str, Any] = {"may_read": False} if refused.status == WRONG_HOST else {}
    return _problem(site, request, refused.status, refused.problem, refused.remedy, **hidden)


def _raytx_error(site: Site, request: Request, error: RaytxError) -> Response:
    status = _STATUS_OF.get(error.code, 400 if isinstance(error, DefiniteError) else 503)  # type: ignore[call-overload]
    return _problem(
        site, request, status, redact(error.message), remedy_of(error.code), code=error.code
    )


def _http_error(site: Site, request: Request, error: HTTPException) -> Response:
    problems = {404: "There is no such page.", 405: "This address does not support that method."}
    response = _problem(
        site,
        request,
        error.status_code,
        problems.get(error.status_code, str(error.detail)),
        "Start from the overview.",
    )
    response.headers.update(error.headers or {})
    return response


def _bug(site: Site, request: Request, _: Exception) -> Response:
    return _problem(
        site,
        request,
        500,
        "This page failed because of a bug in the console.",
        "Transactions are not affected. Please report the traceback in the console's terminal.",
    )
