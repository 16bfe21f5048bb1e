"""Access control for the console: host names, sessions, the access token and CSRF tokens.

`Guard` checks every request before a page sees it, and adds security headers to every response.

A login lasts 12 hours, or until the console is restarted or its token is replaced. A login link has
the token in its fragment, from which `console.js` fills in the login form.
"""

import hmac
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, quote, urlsplit

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import MutableHeaders, QueryParams
from starlette.middleware.sessions import SessionMiddleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raytx.errors import RefusedForNowError, invalid_input
from raytx.limits import has_control_characters
from raytx.web_safety.hosts import WRONG_HOST, is_own_host
from raytx.web_safety.pages import HEADERS
from raytx.web_safety.token_file import AccessToken

SESSION_S = 12 * 3_600
NAME_LENGTH_MAX = 64
# The operator name that is recorded with an action if the user has not entered one.
NAME_DEFAULT = "console"
BODY_BYTES_MAX = 256 * 1024
FIELDS_MAX = 2_000
LOGIN_PATH = "/login"
STATIC_PREFIX = "/static/"
_TOKEN_BYTES = 32
_RELOAD_PAGE = """<!doctype html><html lang="en"><meta charset="utf-8">
<meta http-equiv="refresh" content="0">
<link rel="icon" href="/static/icon.svg"><title>raytx console</title>
<script src="/static/console.js" defer></script>
<p id="reloading">Loading. If nothing happens, reload this page.</p></html>"""


class RequestRefused(Exception):  # noqa: N818 - an answer to a request, not a failure
    """A rejected request, with its HTTP status, the problem and the remedy."""

    def __init__(self, status: int, problem: str, remedy: str) -> None:
        super().__init__(problem)
        self.status = status
        self.problem = problem
        self.remedy = remedy


class FormExpired(RequestRefused):
    """A form without this session's token. Its fields may be shown, but must not be acted on."""

    def __init__(self) -> None:
        super().__init__(
            403,
            "This form has expired, or is not from this console.",
            "Nothing was done. Go back, reload the page, and try again.",
        )


@dataclass(frozen=True, slots=True)
class Access:
    """The console's access rules.

    Args:
        token: the token that is required at login. None disables the login.
        any_address: accept every IP address as a host name, not only loopback addresses.
        over_tls: send the session cookie over TLS only.
        cookie: the name of the session cookie. Each console needs its own name, because browsers
            share cookies between the ports of a host.
        secret: the key that signs the cookies. A restart replaces the key, which ends all sessions.
        ended_s: the Unix time at which a logout or another login ended each session, by its id.
    """

    token: AccessToken | None = None
    names: frozenset[str] = frozenset({"localhost"})
    any_address: bool = False
    over_tls: bool = False
    cookie: str = "raytx_console"
    secret: str = field(default_factory=lambda: secrets.token_urlsafe(_TOKEN_BYTES))
    ended_s: dict[str, float] = field(default_factory=dict)

    def is_host(self, header: str) -> bool:
        return is_own_host(header, self.names, any_address=self.any_address)

    def may_read(self, request: Request) -> bool:
        return self.token is None or bool(request.state.user)

    def token_digest(self) -> str:
        """Identify the present token in a way that a cookie may reveal."""
        text = "" if self.token is None else self.token.text
        return hmac.new(self.secret.encode(), f"token {text}".encode(), "sha256").hexdigest()


class Guard:
    """An ASGI application that checks the host, session, login and forms of each request.

    The guard sets five attributes of `request.state`. `user` is the login name, or "". `form_token`
    is the token for the page's forms. `form` holds the validated fields of a POST. `token_digest`
    identifies the access token that was valid when the request arrived. `guard` is the guard
    itself.
    """

    def __init__(
        self,
        pages: ASGIApp,
        access: Access,
        refusal_page: Callable[[Request, RequestRefused], Response],
    ) -> None:
        self._pages = pages
        self._access = access
        self._refusal_page = refusal_page
        self._ended_s = access.ended_s
        self._with_session = SessionMiddleware(
            self._handle,
            secret_key=access.secret,
            session_cookie=access.cookie,
            max_age=SESSION_S,
            same_site="strict",
            https_only=access.over_tls,
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._pages(scope, receive, send)
        elif scope["type"] == "http":
            await self._with_session(scope, receive, send)
        else:
            raise RuntimeError(f"the console does not accept {scope['type']} connections")

    def start_session(self, request: Request, user: str) -> None:
        """Replace a browser's session, which invalidates every copy of its old cookie."""
        now_s = time.time()
        for known, at_s in list(self._ended_s.items()):
            if at_s < now_s - SESSION_S:
                # The session's cookie has expired, so the entry is no longer needed.
                self._ended_s.pop(known, None)
        if "id" in request.session:
            self._ended_s[request.session["id"]] = now_s
        request.session.clear()
        # The id doubles as the session's CSRF token, since no other site can read the id.
        request.session.update(id=secrets.token_urlsafe(_TOKEN_BYTES), user=user)
        request.session["token_digest"] = request.state.token_digest
        request.state.user = user
        request.state.form_token = request.session["id"]

    async def _handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        scope.setdefault("state", {}).update(guard=self, user="", form_token="", form=QueryParams())
        try:
            response = await self._check(request)
        except RequestRefused as refused:
            response = await run_in_threadpool(self._refusal_page, request, refused)
        except ClientDisconnect:
            return
        await (response or self._pages)(scope, receive, _with_headers(request, send))

    async def _check(self, request: Request) -> Response | None:
        """Return a response if the request must not reach the pages, and None otherwise."""
        host = request.headers.get("host", "")
        if not self._access.is_host(host):
            raise RequestRefused(
                WRONG_HOST,
                "This console does not accept that host name.",
                "Use its IP address, or start it with `--allow-host NAME` if the name is correct.",
            )
        # `request.url` is built with the Host header, so it may have another path than the route.
        path = request.scope["path"]
        if path.startswith(STATIC_PREFIX):
            return None
        request.state.token_digest = self._token_digest()
        if not self._has_session(request):
            if request.method == "GET" and request.headers.get("sec-fetch-site") == "cross-site":
                # The browser may still have a session, because it omits a SameSite=Strict cookie
                # when following a link from another site. Have the page reload itself, so that the
                # browser sends the cookie.
                return HTMLResponse(_RELOAD_PAGE)
            self.start_session(request, "")
        request.state.user = request.session["user"]
        request.state.form_token = request.session["id"]
        if request.method == "POST":
            request.state.form = await _checked_form(request, host)
            given = request.state.form.get("form_token", "")
            if not hmac.compare_digest(given.encode(), request.state.form_token.encode()):
                raise FormExpired
        if self._access.may_read(request) or path == LOGIN_PATH:
            return None
        if request.method != "GET" or "x-fragment" in request.headers:
            raise RequestRefused(401, "You are not logged in.", "Log in, then try again.")
        here = path + (f"?{request.url.query}" if request.url.query else "")
        return RedirectResponse(f"{LOGIN_PATH}?next={quote(here, safe='')}", 303)

    def _token_digest(self) -> str:
        try:
            return self._access.token_digest()
        except RefusedForNowError:
            remedy = "Nothing was done. Reload this page; if the problem persists, check the file."
            raise RequestRefused(503, "The console cannot read its token's file.", remedy) from None

    def _has_session(self, request: Request) -> bool:
        session = request.session
        if "id" not in session or session["id"] in self._ended_s:
            return False
        # A login ends with the token that has opened it.
        return not session["user"] or session.get("token_digest") == request.state.token_digest


def checked_name(text: str) -> str:
    name = text.strip()
    if not name or len(name) > NAME_LENGTH_MAX or has_control_characters(name):
        raise invalid_input(
            f"name: enter 1 to {NAME_LENGTH_MAX} characters, without control characters"
        )
    return name


async def _checked_form(request: Request, host: str) -> QueryParams:
    origin = request.headers.get("origin")
    if origin is not None and urlsplit(origin).netloc != host:
        raise RequestRefused(
            403, "This form was sent by another site.", "Open the console itself and try again."
        )
    media_type = request.headers.get("content-type", "").partition(";")[0].strip()
    if media_type != "application/x-www-form-urlencoded":
        raise RequestRefused(
            415,
            "This is not one of the console's forms.",
            "Use the buttons on the console's pages.",
        )
    return _parsed(await _body(request))


async def _body(request: Request) -> bytes:
    body = b""
    async for piece in request.stream():
        body += piece
        if len(body) > BODY_BYTES_MAX:
            raise RequestRefused(
                413,
                "This form is too long.",
                "Select fewer transactions, or write a shorter reason.",
            )
    return body


def _parsed(body: bytes) -> QueryParams:
    try:
        text = body.decode("ascii")
        fields = parse_qsl(text, keep_blank_values=True, max_num_fields=FIELDS_MAX, errors="strict")
    except ValueError:
        remedy = "Go back, reload the page, and try again."
        raise RequestRefused(400, "This form cannot be read.", remedy) from None
    return QueryParams(fields)


def _with_headers(request: Request, send: Send) -> Send:
    async def send_with_headers(message: Message) -> None:
        if message["type"] == "http.response.start":
            headers = MutableHeaders(scope=message)
            for name, value in HEADERS.items():
                headers.setdefault(name, value)
            if not request.url.path.startswith(STATIC_PREFIX):
                headers.setdefault("cache-control", "no-store")
        await send(message)

    return send_with_headers
