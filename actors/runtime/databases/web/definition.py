"""Checks the definition of a `WebService`, and reads its address and secret."""

import os
import ssl
from collections.abc import Mapping
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

from raytx.actors.runtime.databases.adapters import sql_methods
from raytx.actors.runtime.databases.attributes import is_code, value_of
from raytx.actors.runtime.handlers.binding import definition_error
from raytx.app_code.user_code import location_of
from raytx.errors import DefiniteError, config_error
from raytx.limits import LOCK_MS_MAX
from raytx.rpc.http_connections import Signer, is_http_url

_CLIENT_ERRORS: Final = range(400, 500)
_OF_THE_APP: Final = {
    "engine": "give the engine to `raytx_web.Join` in the app",
    "transaction_isolation": "set the isolation level on the app's own engine",
    "rate_limit": "limit the load with connections_max",
}


def check_definition(service: Any, inherited_audit: object) -> None:
    """Raise E_SERVICE_DEFINITION for anything that only a `DatabaseService` can have."""
    cls = type(service)
    for name, remedy in _OF_THE_APP.items():
        if vars(service).get(name, getattr(cls, name, None)) is not None:
            raise definition_error(cls, name, f"has no effect in a WebService: {remedy}")
    for name, method in sql_methods.methods_with_connection(service):
        if method is not inherited_audit and (problem := _problem_of(cls, name, method)):
            raise definition_error(cls, name, problem)
    _check_refusals(cls, service.refusals)
    if type(service.redirects_mean_success) is not bool:
        raise definition_error(cls, "redirects_mean_success", "must be True or False")


def check_staying_open(service: Any, base: type) -> None:
    """`base` has the default of `connections_max`."""
    cls = type(service)
    if type(service.stays_open) is not bool:
        raise definition_error(cls, "stays_open", "must be True or False")
    if not service.stays_open:
        return
    if next(one for one in (service, *cls.__mro__) if "connections_max" in vars(one)) is base:
        problem = (
            "is required with stays_open, because each open flow occupies one of the app's "
            "workers: set it below the app's number of workers or threads"
        )
        raise definition_error(cls, "connections_max", problem)
    limit_ms = service.open_timeout_ms
    if not (type(limit_ms) is int and 0 < limit_ms <= LOCK_MS_MAX):
        problem = f"must be a whole number from 1 to {LOCK_MS_MAX:,}; got {limit_ms!r}"
        raise definition_error(cls, "open_timeout_ms", problem)


def base_url_of(service: Any) -> str:
    url = _setting(service, "base_url", "http://HOST:PORT")
    if not is_http_url(url) or "@" in urlsplit(url).netloc or set(url) & set("?# "):
        raise config_error(
            f"service {service.name!r} has an invalid `base_url`: it must have the form "
            "http://HOST:PORT/PATH or https://..., without a login or a query",
            "base_url",
        )
    return url


def signer_of(service: Any) -> Signer:
    secret = _setting(service, "secret", "the secret of the app's `raytx_web.Join`")
    try:
        return Signer(secret)
    except DefiniteError as error:
        raise config_error(f"service {service.name!r}: {error.message}", "secret") from None


def tls_of(service: Any) -> ssl.SSLContext | None:
    """Return a context with the client's certificate, or None if the service has none."""
    name = "tls_certificate_files"
    files = getattr(service, name) or os.environ.get(f"RAYTX_{service.name}_{name}".upper())
    if not files:
        return None
    import httpx2  # noqa: PLC0415 - it is optional

    context = httpx2.create_ssl_context()
    try:
        paths = files if isinstance(files, list | tuple) else os.fspath(files).split(os.pathsep)
        # Without a password, OpenSSL would ask for one on the terminal.
        partial(context.load_cert_chain, password="")(*paths)
    except (OSError, TypeError) as error:
        raise config_error(
            f"service {service.name!r} cannot load its `{name}` ({error}): give the paths of a "
            "PEM certificate and of its unencrypted key",
            name,
        ) from None
    return context


def _problem_of(cls: type, name: str, method: Any) -> str:
    if not name.startswith("transact_"):
        return (
            "is not allowed in a WebService, because raytx cannot read the app's tables: call the "
            "app directly, or read in a transact_ method"
        )
    if sql_methods.is_async(cls, name):
        return "is `async def`, but `web` is a synchronous client: write `def`"
    kind = sql_methods.class_of_connection(method)
    if kind.__module__.partition(".")[0] in ("psycopg", "sqlalchemy"):
        return f"cannot receive a {kind.__name__}: annotate its first argument as `web: Web`"
    return ""


def _check_refusals(cls: type, refusals: object) -> None:
    example = 'as in {409: "OUT_OF_STOCK"}'
    if not isinstance(refusals, Mapping):
        raise definition_error(cls, "refusals", f"must map statuses to codes, {example}")
    for key, code in refusals.items():
        is_class = isinstance(key, type) and issubclass(key, BaseException)
        if not (is_class or (isinstance(key, int) and key in _CLIENT_ERRORS)):
            problem = f"has the key {key!r}: use a status from 400 to 499, {example}"
            raise definition_error(cls, "refusals", problem)
        if not is_code(code):
            problem = f"has the invalid code {code!r}: use one plain word, {example}"
            raise definition_error(cls, "refusals", problem)


def _setting(service: Any, name: str, example: str) -> str:
    """Return an attribute or else its environment variable. No error quotes the value."""
    given = getattr(service, name)
    variable = f"RAYTX_{service.name}_{name}".upper()
    subject = f"service {service.name!r}"
    try:
        value = os.environ.get(variable) if given is None else value_of(given)
    except Exception as error:  # noqa: BLE001 - its text may contain a secret
        raised = repr(error) if isinstance(error, KeyError) else type(error).__name__
        message = f"{subject}: its `{name}` function raised {raised}{location_of(given)}"
        raise config_error(message, name) from None
    for method in ("get_secret_value", "unicode_string"):
        value = getattr(value, method)() if hasattr(value, method) else value
    if not isinstance(value, str | None):
        problem = f"must be text, but is of the type {type(value).__name__}"
        raise config_error(f"{subject}: its `{name}` {problem}", name)
    if not (value and value.strip()):
        where = f"{variable} or `{name}`" if given is None else f"`{name}`"
        raise config_error(f"{subject} has no {name}: set {where} to {example}", name)
    return value.strip()
