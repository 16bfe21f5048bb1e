"""The console as a web application: its routes and error pages."""

import re
from collections.abc import Callable
from functools import partial
from urllib.parse import quote, unquote

from starlette.applications import Starlette
from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from raytx.console.action_list import action_list_page
from raytx.console.actions import ActionPages
from raytx.console.connection import ConsoleConnection
from raytx.console.event_form import event_form, event_page
from raytx.console.pages import ROUTES, Site
from raytx.console.queries import Queries
from raytx.console.redrives import RedrivePages
from raytx.console.search import search_page
from raytx.console.security import (
    LOGIN_PATH,
    Access,
    FormExpired,
    Guard,
    RequestRefused,
    checked_name,
)
from raytx.errors import DefiniteError, ErrorCode, RaytxError, entry_of
from raytx.values.redaction import redact
from raytx.web_safety.hosts import WRONG_HOST

_PROBLEMS = {404: "There is no such page.", 405: "This address does not support that method."}
_FORMS = ("/acts", "/acts/redrives")
_EVENT_FORM = re.compile("/transactions/([^/]+)/events/([^/]+)")
_STATUS_OF: dict[str, int] = {
    ErrorCode.UNKNOWN: 404,
    ErrorCode.UNKNOWN_EVENT: 404,
    ErrorCode.NOT_REDRIVABLE: 409,
    ErrorCode.UNREACHABLE: 503,
    ErrorCode.STORE_REFUSED: 503,
    ErrorCode.PENDING: 504,
}

EXPIRED = "This form had expired, so nothing was done."
# Shows the form that belongs to a path, with the fields of `request.state.form` and a problem.
ShowAgain = Callable[[Request, str, str], Response]


def build_site(queries: Queries, connection: ConsoleConnection, access: Access) -> ASGIApp:
    site = Site(queries, connection, access)
    actions = ActionPages(site)
    redrives = RedrivePages(site)

    def show_again(request: Request, path: str, problem: str) -> Response:
        if path in _FORMS:
            return (actions if path == "/acts" else redrives).ask_again(request, problem, 403)
        if found := _EVENT_FORM.fullmatch(unquote(path)):
            return event_form(site, request, found[1], found[2], problem)
        raise FormExpired

    logins = LoginPages(site, show_again)

    def on_refusal(request: Request, refused: RequestRefused) -> Response:
        try:
            if isinstance(refused, FormExpired) and request.scope["path"] != "/logout":
                return logins.after_expiry(request)
        except RaytxError, RequestRefused:
            # The fields fit none of the console's forms.
            pass
        return _error_page(site, request, refused)

    def ask(request: Request) -> Response:
        return (redrives if request.query_params.get("act") == "redrive" else actions).ask(request)

    routes = [
        *(Route(path, partial(page, site)) for path, page in ROUTES.items()),
        Route("/search", partial(search_page, site)),
        Route(
            "/transactions/{transaction}/events/{event}",
            partial(event_page, site),
            methods=["GET", "POST"],
        ),
        Route("/acts", partial(action_list_page, site)),
        Route("/acts", actions.act, methods=["POST"]),
        Route("/acts/new", ask),
        Route("/acts/redrives", redrives.act, methods=["POST"]),
        Route("/acts/redrives/{number}", redrives.result),
        Route("/acts/results/{number}", actions.result),
        Route("/login", logins.ask),
        Route("/login", logins.login, methods=["POST"]),
        Route("/logout", logins.logout, methods=["POST"]),
        Mount("/static", StaticFiles(packages=[("raytx.console", "static")])),
    ]
    on_error = partial(_error_page, site)
    handlers = dict.fromkeys((RaytxError, RequestRefused, HTTPException, Exception), on_error)
    return Guard(Starlette(routes=routes, exception_handlers=handlers), access, on_refusal)


def _error_page(site: Site, request: Request, error: Exception) -> Response:
    status, problem, remedy = _explained(error)
    values = {"status": status, "problem": problem, "remedy": remedy}
    values["code"] = error.code if isinstance(error, RaytxError) else ""
    if status == WRONG_HOST:
        # Show no data on the error page, because another site may be able to read this response.
        values["may_read"] = False
    response = site.render(request, "problem.html", status, **values)
    if isinstance(error, HTTPException):
        response.headers.update(error.headers or {})
    return response


def _explained(error: Exception) -> tuple[int, str, str]:
    """Return the HTTP status, the problem and the remedy."""
    if isinstance(error, RequestRefused):
        return error.status, error.problem, error.remedy
    if isinstance(error, RaytxError):
        status = _STATUS_OF.get(error.code, 400 if isinstance(error, DefiniteError) else 503)
        entry = entry_of(error.code)
        remedy = f"{entry.remedy}." if entry else ""
        if error.code in (ErrorCode.UNREACHABLE, ErrorCode.PENDING):
            # Their usual remedies are for submits. The forms report their own failures.
            remedy = "Check `raytx status`, then reload this page."
        return status, redact(error.message), remedy
    if isinstance(error, HTTPException):
        problem = _PROBLEMS.get(error.status_code, str(error.detail))
        return error.status_code, problem, "Start from the overview."
    remedy = "Transactions are not affected. Please report the traceback in the console's terminal."
    return 500, "This page failed because of a bug in the console.", remedy


class LoginPages:
    """The login, which also carries a form that was sent after its session had ended."""

    def __init__(self, site: Site, show_again: ShowAgain) -> None:
        self._site = site
        self._show_again = show_again

    def ask(self, request: Request) -> Response:
        return self._page(request, request.query_params.get("next", "/"))

    def login(self, request: Request) -> Response:
        form = request.state.form
        token = self._site.access.token
        try:
            name = checked_name(form.get("who", ""))
        except DefiniteError as error:
            return self._ask_again(request, error.message, 400)
        is_new = not request.state.user
        if token is not None and is_new and not token.matches(form.get("token", "")):
            problem = "Wrong token. Open the link that the server has printed, or copy the token."
            if not token.text:
                problem = "The token's file is missing or unusable. Restart the console."
            return self._ask_again(request, problem, 403)
        request.state.guard.start_session(request, name)
        if not form.get("draft"):
            return RedirectResponse(_local_path(form.get("next", "")), 303)
        request.state.form = QueryParams(f"{form['draft']}&who={quote(name, safe='')}")
        return self._show_again(request, form.get("next", ""), f"{EXPIRED} Send it again.")

    def logout(self, request: Request) -> Response:
        request.state.guard.start_session(request, "")
        return RedirectResponse("/" if self._site.access.token is None else LOGIN_PATH, 303)

    def after_expiry(self, request: Request) -> Response:
        """Offer an expired form again, after a login if necessary. It is never carried out."""
        path = request.scope["path"]
        if path == LOGIN_PATH:
            return self._ask_again(request, f"{EXPIRED} Send it again.", 403)
        if self._site.access.may_read(request):
            return self._show_again(request, path, f"{EXPIRED} Send it again.")
        problem = f"{EXPIRED} Log in to get it back as you have typed it."
        return self._page(request, path, str(request.state.form), problem, 403)

    def _ask_again(self, request: Request, problem: str, status: int) -> Response:
        form = request.state.form
        return self._page(request, form.get("next", "/"), form.get("draft", ""), problem, status)

    def _page(
        self, request: Request, target: str, draft: str = "", problem: str = "", status: int = 200
    ) -> Response:
        """`draft` has the encoded fields of a form, which is to be shown again after the login."""
        values = {"next": _local_path(target), "draft": draft, "problem": problem}
        return self._site.render(request, "login.html", status, **values)


def _local_path(target: str) -> str:
    """Return the page to open after login, which is never on another site."""
    is_local = (
        target.startswith("/")
        and not target.startswith(("//", "/\\", LOGIN_PATH))
        and target.isprintable()
    )
    return quote(target, safe="/?=&%+:.,-_~") if is_local else "/"
