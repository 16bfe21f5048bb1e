"""The login, which also carries a form that was sent after its session had ended."""

from collections.abc import Callable
from urllib.parse import quote

from starlette.datastructures import QueryParams
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from raytx.console.pages import Site
from raytx.console.security import LOGIN_PATH, checked_name
from raytx.orchestrator.errors import DefiniteError

EXPIRED = "This form had expired, so nothing was done."
# Shows the form that belongs to a path, with the fields of `request.state.form` and a problem.
ShowAgain = Callable[[Request, str, str], Response]


class LoginPages:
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
