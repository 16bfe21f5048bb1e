"""`WebService`: a service whose steps are requests to an existing web app."""

# ruff: noqa: PLC0415 - psycopg and httpx2 are optional

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib.util import find_spec
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from raytx.actors.database_service import DatabaseService
from raytx.actors.runtime.databases.web import definition
from raytx.errors import config_error
from raytx.extras import install_extra
from raytx.hazards.rules import HazardRules

if TYPE_CHECKING:
    from raytx.actors.runtime.databases.port import LaneSession
    from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection
    from raytx.actors.runtime.databases.web.envelope import WebEndpoint

if TYPE_CHECKING or find_spec("httpx2"):
    from raytx.actors.runtime.databases.web.client import Web
else:
    # The name must exist without the extra, for `from raytx import *`.
    Web = type("Web", (), {})

__all__ = ["Web", "WebService"]


class WebService(DatabaseService):
    """Base class of services whose steps call an existing web app that has `raytx_web.Join`.

    A subclass has a `name` and one method for each operation x: `transact_x(web, request)`, which
    sends requests with the `Web` client and returns a result or `Refused`. The app prepares the
    request's PostgreSQL transaction at once, and raytx commits it if and only if the flow commits.

    Without `stays_open`, a flow may send any number of reads to a service, and then one writing
    request or one `web.send_all`. Rows stay locked until the flow's decision, so a flow cannot wait
    after a step.
    Handlers run in several threads, and may run again after a conflict or a lost response.

    Unless the handler catches its error, a 4xx response refuses the step as `HTTP_409`, for
    example. After 3xx, 401, 403, 408, 425, 429 and 5xx, the step is retried. A `WebService` has no
    `query_x` or `audit` methods.

    Args:
        url: if given, replaces the class attribute `url`.
        base_url: if given, replaces the class attribute `base_url`.
        secret: if given, replaces the class attribute `secret`.

    Attributes:
        base_url: the web app's URL, or a function that returns it. The default is the environment
            variable RAYTX_NAME_BASE_URL, where NAME is the service's name in capitals.
        secret: the secret of the web app's middleware, or a function that returns it. While you
            rotate the secret, give both values, separated by a space. The default is the variable
            RAYTX_NAME_SECRET.
        url: the PostgreSQL URL of the web app's database. The user in this URL needs no rights on
            the web app's tables. The default is the variable RAYTX_NAME_URL.
        tls_certificate_files: the paths of a client certificate and its key, or of one file with
            both. The default is the variable RAYTX_NAME_TLS_CERTIFICATE_FILES, as CERTIFICATE:KEY.
        refusals: maps statuses from 400 to 499, or exception classes, to refusal codes.
        redirects_mean_success: if True, a 302 or 303 counts as 2xx, as HTML forms and logins need.
            The handler gets that response, and should check its Location.
        connections_max: how many flows may use the web app at once; 16 by default. A flow that has
            only read does not count while it is busy elsewhere.
        workers: how many of raytx's processes run the handlers, as for a `DatabaseService`.
        frees_rows_in_outages: as for a `DatabaseService`.
        lock_timeout_ms: how long the web app may wait for a lock before raytx runs the flow's steps
            again; 2,000 by default.
        statement_timeout_ms: how long a request or a `send_all` may take; 10 s by default.
        stays_open: lets a flow write and read any number of times. From its first write on, it then
            occupies one of the app's workers or threads, so you must also set `connections_max`.
        open_timeout_ms: how long a flow may occupy that worker; 25 s by default.

    Raises:
        DefiniteError: E_SERVICE_DEFINITION, naming the method or attribute that is wrong; E_CONFIG
            if httpx2 is not installed.
    """

    raytx_prepares_early = True
    base_url: Any = None
    secret: Any = None
    tls_certificate_files: Any = None
    refusals: Mapping[Any, str] = MappingProxyType({})
    redirects_mean_success: bool = False
    statement_timeout_ms: int = 10_000
    stays_open: bool = False
    open_timeout_ms: int = 25_000

    def __init__(
        self,
        url: str | Callable[[], str] | None = None,
        *,
        base_url: str | Callable[[], str] | None = None,
        secret: str | Callable[[], str] | None = None,
    ) -> None:
        if base_url is not None:
            self.base_url = base_url
        if secret is not None:
            self.secret = secret
        definition.check_definition(self, DatabaseService.audit)
        definition.check_staying_open(self, DatabaseService)
        super().__init__(url)
        if find_spec("httpx2") is None:
            message = f"service {self.name!r} needs httpx2: {install_extra('http,postgres')}"
            raise config_error(message)

    def check_settings(self) -> None:
        """Raise E_CONFIG if `base_url` or `secret` is missing or invalid."""
        self.endpoint().close()

    def endpoint(self) -> WebEndpoint:
        """Return a new connection to the app's middleware, which the caller must close.

        Raises:
            DefiniteError: E_CONFIG if `base_url` or `secret` is missing or invalid.
        """
        from raytx.actors.runtime.databases.web.envelope import WebEndpoint

        return WebEndpoint(
            definition.base_url_of(self),
            definition.signer_of(self),
            self.statement_timeout_ms,
            definition.tls_of(self),
        )

    def _raytx_ignored_variables(self) -> list[str]:
        from raytx.actors.runtime.databases.web.addresses import ignored_variables

        return list(ignored_variables(self))

    def _raytx_session(
        self, connection: DatabaseConnection, warn: Callable[[str], None], rules: HazardRules, /
    ) -> LaneSession:
        from raytx.actors.runtime.databases.web.session import WebSession

        return WebSession(connection, self, warn, rules)
