"""`raytx console` and `raytx serve`, and the web server that runs both.

The server keeps no access log, and never logs tokens or request bodies.
"""

from __future__ import annotations

import gc
import html
import importlib.util
import os
import resource
import signal
import socket
import ssl
import sys
import webbrowser
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from raytx.admin.deployed import existing
from raytx.cli.options import DATA_DEFAULT, AppPath, Data, app_to_run, option
from raytx.deploy.code_copy import prefer_deployed_code
from raytx.deploy.connection.attachment import app_path_at
from raytx.deploy.loopback import is_loopback
from raytx.errors import config_error, unreachable_error
from raytx.extras import install_extra
from raytx.storage.engines import place_at
from raytx.storage.place import Place
from raytx.values.text_files import BYTE_ORDER_MARK, UnreadableFileError, read_text
from raytx.web_safety.token_file import (
    API_TOKEN_FILE,
    CONSOLE_TOKEN_FILE,
    AccessToken,
    create_private_file,
)

if TYPE_CHECKING:
    from raytx.console.charts import Point
    from raytx.console.security import Access

CONSOLE_PORT_DEFAULT = 8300
CONSOLE_CONNECTIONS_MAX = 100
CONSOLE_SHUTDOWN_S_MAX = 3
# The packages that the `console` extra installs.
CONSOLE_PACKAGES = ("httptools", "itsdangerous", "jinja2", "starlette", "uvicorn")
API_PORT_DEFAULT = 8400
API_CONNECTIONS_MAX = 10_000
API_SHUTDOWN_S_MAX = 15
TOKEN_VARIABLE = "RAYTX_TOKEN"  # noqa: S105 - a name
SECRET_VARIABLE = "RAYTX_WEBHOOK_SECRET"  # noqa: S105 - a name
# The packages that the `serve` extra installs.
API_PACKAGES = ("httpx2", *CONSOLE_PACKAGES)

Host = Annotated[
    str,
    typer.Option(
        help="Address to listen on; by default only this machine can connect. Other addresses "
        "need a token that you supply."
    ),
]
Port = Annotated[
    int, typer.Option(min=0, max=65_535, help="Port to listen on; 0 picks a free one.")
]
TokenFile = Annotated[
    Path | None,
    option(
        "FILE",
        f"File with a bearer token for all but redrives; defaults to ${TOKEN_VARIABLE}, or else to "
        f"a generated {API_TOKEN_FILE}.",
    ),
]
Login = Annotated[
    bool,
    typer.Option(help="Require a token. --no-login admits every local user, on loopback only."),
]
TokensFile = Annotated[Path | None, option("FILE", "TOML file of tokens with limited rights.")]
AllowedHosts = Annotated[
    list[str] | None, option("NAME", "Host name to accept with --no-login; repeatable.")
]
AllowedOrigins = Annotated[
    list[str] | None,
    option(
        "ORIGIN",
        "Let the pages of this web site call the API (CORS), such as https://shop.example; "
        "repeatable.",
    ),
]
PathPrefix = Annotated[
    str, option("PATH", "The path under which a proxy publishes the API, such as /shop.")
]
Webhooks = Annotated[
    list[str] | None,
    option("[FLOW=]URL", "Send the outcomes of a flow, or of all others, to this URL; repeatable."),
]
SecretFile = Annotated[
    list[str] | None,
    option(
        "[FLOW=]FILE",
        "File with the webhook secrets (whsec_...) of a flow, or of all others; repeatable. "
        f"Defaults to ${SECRET_VARIABLE}.",
    ),
]
Address = Annotated[
    str | None,
    typer.Option(help="Ray cluster to start a deployment on, if none runs on the directory."),
]
# File descriptors reserved for uses other than HTTP connections, such as log readers and the
# deployment's sockets.
FILES_RESERVED = 256

Certificate = Annotated[Path | None, option("PEM", "Serve TLS with this certificate chain.")]
PrivateKey = Annotated[Path | None, option("PEM", "Private key of the certificate.")]

OPENER_FILE = "console-link.html"


class WebServer(NamedTuple):
    host: str
    listener: socket.socket
    certificate: Path | None = None
    private_key: Path | None = None

    @property
    def url(self) -> str:
        scheme = "http" if self.certificate is None else "https"
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{scheme}://{host}:{self.listener.getsockname()[1]}/"


def console(
    context: typer.Context,
    *,
    data: Data = DATA_DEFAULT,
    host: Annotated[
        str, typer.Option(help="Address to listen on; by default only this machine can connect.")
    ] = "127.0.0.1",
    port: Port = CONSOLE_PORT_DEFAULT,
    open_browser: Annotated[
        bool, typer.Option("--open", help="Open the console in a browser.")
    ] = False,
    login: Login = True,
    new_token: Annotated[
        bool, typer.Option("--new-token", help="Generate a new token and revoke the old one.")
    ] = False,
    allow_host: Annotated[
        list[str] | None, option("NAME", "Additional host name of this console; repeatable.")
    ] = None,
    certificate: Certificate = None,
    private_key: PrivateKey = None,
    app: AppPath = None,
) -> None:
    """Inspect and manage transactions in a browser; read-only while the deployment is down.

    Example: raytx console --data orders --open
    """
    check_packages("console", CONSOLE_PACKAGES)
    _check_login(host, login=login)
    place = existing(data)
    check_certificate(certificate, private_key)
    from raytx.console import succession  # noqa: PLC0415 - only this command needs it

    before = succession.inherited()
    with (
        socket.socket(fileno=before.listener) if before else listen(host, port) as listener,
        # The server closes its socket, but connections must still be queued for a successor.
        listener.dup() as served,
        closing(succession.ReleaseWatch(place)) as watch,
        ExitStack() as stack,
    ):
        server = WebServer(host, served, certificate, private_key)
        login = login or new_token
        new_token = new_token and not before
        access = _access(place, server, allow_host or [], login=login, new_token=new_token)
        if before:
            access = replace(access, secret=before.secret, ended_s=before.ended_s)
        else:
            link = console_link(server.url, access.token) if access.token else server.url
            shown = shown_link(server.url, link)
            typer.echo(f"console of {place.data}: {shown}  (press Ctrl-C to stop)")
            _print_token_file(access)
            if open_browser:
                stack.enter_context(opened_in_browser(link, place.path))
        path = app_path_at(place, app, str(context.obj))
        points = before.points if before else []
        points = _run_console(place, path, access, server, points, until=watch.changed.is_set)
        if watch.changed.is_set():
            stack.close()
            succession.pass_on(
                succession.Inheritance(listener.fileno(), access.secret, access.ended_s, points)
            )


def _access(
    place: Place, server: WebServer, names: list[str], *, login: bool, new_token: bool
) -> Access:
    """Decide which requests the console accepts.

    On loopback, it accepts only the host name `localhost` and the `names` from `--allow-host`. On
    any other address, it accepts the machine's own names too.
    """
    # Import this lazily, because it needs Starlette from the optional extra.
    from raytx.console import security  # noqa: PLC0415

    address, port = server.listener.getsockname()[:2]
    on_loopback = is_loopback(address)
    own = [] if on_loopback else [socket.gethostname(), socket.getfqdn(), server.host]
    needs_token = login or not on_loopback
    token = AccessToken(place.path / CONSOLE_TOKEN_FILE, renew=new_token) if needs_token else None
    return security.Access(
        token=token,
        names=frozenset(name.lower() for name in ("localhost", *own, *names)),
        any_address=not on_loopback,
        over_tls=server.certificate is not None,
        cookie=f"raytx_console_{port}",
    )


def _check_login(host: str, *, login: bool) -> None:
    if not login and not is_loopback(host):
        raise config_error(
            f"--no-login: other machines can reach --host {host}, so leave out one of these options"
        )


def _print_token_file(access: Access) -> None:
    if access.token is None:
        return
    typer.echo(f"the token is in {access.token.path}")
    if access.any_address and not access.over_tls:
        typer.echo(
            "warning: token and pages are sent unencrypted: use --certificate and --private-key, "
            "or an SSH tunnel to a console on loopback",
            err=True,
        )


def _run_console(
    place: Place,
    app: str,
    access: Access,
    server: WebServer,
    points: Sequence[Point],
    *,
    until: Callable[[], bool],
) -> list[Point]:
    """Serve the pages, and return the points of the charts."""
    # Import these modules lazily, because only this command needs them.
    from raytx.console.connection import ConsoleConnection  # noqa: PLC0415
    from raytx.console.queries import Queries  # noqa: PLC0415
    from raytx.console.site import build_site  # noqa: PLC0415

    queries = Queries(place, app)
    connection = ConsoleConnection(place, points)
    # Import the app in the main thread, before the connection can import it.
    queries.deployed()
    site = build_site(queries, connection, access)
    connection.start()
    try:
        run_server(
            site,
            server,
            connections_max=CONSOLE_CONNECTIONS_MAX,
            shutdown_s_max=CONSOLE_SHUTDOWN_S_MAX,
            until=until,
        )
    finally:
        connection.close()
    return connection.metrics.points()


def serve(
    context: typer.Context,
    *,
    data: Data = DATA_DEFAULT,
    host: Host = "127.0.0.1",
    port: Port = API_PORT_DEFAULT,
    token_file: TokenFile = None,
    tokens: TokensFile = None,
    login: Login = True,
    allow_host: AllowedHosts = None,
    allow_origin: AllowedOrigins = None,
    path_prefix: PathPrefix = "",
    webhook: Webhooks = None,
    webhook_secret_file: SecretFile = None,
    certificate: Certificate = None,
    private_key: PrivateKey = None,
    app: AppPath = None,
    address: Address = None,
    start: Annotated[
        bool, typer.Option(help="Start a deployment if none is running; otherwise exit with 3.")
    ] = True,
) -> None:
    """Accept transactions over HTTP; the page /docs describes the API.

    The server uses the deployment that is running on the data directory. If no deployment is
    running, the server starts one and keeps it running until the server exits. If that
    deployment is lost, the server exits with 3, for its service manager to restart.

    Example: raytx serve --data orders --port 8400
    """
    check_packages("serve", API_PACKAGES)
    check_certificate(certificate, private_key)
    _check_login(host, login=login)
    token = _token(token_file, host, is_optional=tokens is not None)
    urls = _by_flow("--webhook", "URLs", webhook or [])
    secret = _webhook_secret(webhook_secret_file or [])
    # Import these lazily, because the extra's packages and Ray's client take a second to load.
    from raytx.client.connecting import connect  # noqa: PLC0415
    from raytx.serve.app import create_app  # noqa: PLC0415
    from raytx.serve.tokens import read_tokens  # noqa: PLC0415

    place = place_at(data)
    limited = None if tokens is None else read_tokens(tokens)
    path = app_path_at(place, app_to_run(data, app), str(context.obj))
    needs_token = login and token is None and limited is None
    if place.running():
        prefer_deployed_code(place, path)
        if needs_token:
            # A script may read the file as soon as the port is open.
            AccessToken(place.path / API_TOKEN_FILE)
    with listen(host, port) as listener, ExitStack() as stack:
        client = connect(place.path, app=path, address=address, start=start)
        # Each HTTP caller has had its own answer, so its request does not fail this command.
        stack.callback(client._close_and_log)  # noqa: SLF001 - not public
        generated = AccessToken(place.path / API_TOKEN_FILE) if needs_token else None
        api = create_app(
            client,
            token=generated.text if generated else token,
            allowed_hosts=allow_host or [],
            webhooks=urls,
            webhook_secret=secret,
            allowed_origins=allow_origin or [],
            path_prefix=path_prefix,
            tokens=limited,
        )
        if generated:
            api.state.follow_token(generated)
        server = WebServer(host, listener, certificate, private_key)
        _introduce_api(place, server.url + path_prefix.lstrip("/"), generated)
        if _run_api(api, server, until=lambda: client._connection.has_failed):  # noqa: SLF001 - not public
            raise unreachable_error(
                f"this server has lost the deployment on {place.data} for good (see "
                f"{place.path}/logs): start the server again"
            )


def _introduce_api(place: Place, url: str, generated: AccessToken | None) -> None:
    typer.echo(f"HTTP API of {place.data}: {url}  (press Ctrl-C to stop)")
    if generated:
        docs = f"{url.rstrip('/')}/docs"
        typer.echo(f"its routes: {shown_link(docs, docs_link(docs, generated))}")
        typer.echo(f"the token is in {generated.path}")


def _run_api(api: Any, server: WebServer, *, until: Callable[[], bool]) -> bool:
    # Everything loaded so far is permanent, so the garbage collector can skip it.
    gc.collect()
    gc.freeze()
    return run_server(
        api,
        server,
        connections_max=API_CONNECTIONS_MAX,
        shutdown_s_max=API_SHUTDOWN_S_MAX,
        before_shutdown=api.state.end_waits,
        lifespan=True,
        outgoing_max=api.state.webhook_sockets,
        until=until,
    )


def token_in_environment() -> str | None:
    return _token(None, "", is_optional=True)


def _token(file: Path | None, host: str, *, is_optional: bool) -> str | None:
    """Return the supplied token that has every right. On loopback, there need not be one."""
    token = _secret("--token-file", file, TOKEN_VARIABLE)
    if token is not None and not token.isprintable():
        raise config_error(
            f"{'--token-file' if file else TOKEN_VARIABLE}: the token has several lines or an "
            "invisible character, so no request could send it: give only the token, on one line"
        )
    if token is None and not is_optional and not is_loopback(host):
        raise config_error(
            f"--host {host}: other machines can reach this address, so requests need a token; "
            f"give --tokens or --token-file, or set {TOKEN_VARIABLE}"
        )
    return token


def _secret(option: str, file: Path | None, variable: str) -> str | None:
    if file is None:
        # A variable that was set with $(cat FILE) keeps the file's byte order mark.
        return os.environ.get(variable, "").lstrip(BYTE_ORDER_MARK).strip() or None
    try:
        text = read_text(file).strip()
    except UnreadableFileError as error:
        raise config_error(f"{option}: {file} {error}") from None
    if not text:
        raise config_error(f"{option}: {file} is empty")
    return text


def _webhook_secret(given: list[str]) -> str | dict[str, str]:
    """Return the secret of all webhooks, or the secrets by flow if any flow has its own."""
    option = "--webhook-secret-file"
    files: dict[str, Path | None] = {"*": None}
    files |= {flow: Path(file) for flow, file in _by_flow(option, "files", given).items()}
    secrets = {flow: _secret(option, file, SECRET_VARIABLE) or "" for flow, file in files.items()}
    return (
        secrets["*"]
        if len(secrets) == 1
        else {flow: secret for flow, secret in secrets.items() if secret}
    )


def _by_flow(option: str, kind: str, given: list[str]) -> dict[str, str]:
    """Return the values of a [FLOW=]VALUE option by flow name; "*" stands for all other flows."""
    values: dict[str, str] = {}
    for text in given:
        flow, equals, value = text.partition("=")
        # The equals sign may belong to the value instead of following a flow name.
        if not equals or not flow.isidentifier():
            flow = "*"
            value = text
        if flow in values:
            raise config_error(
                f"{option}: there are two {kind} for {'all flows' if flow == '*' else flow}"
            )
        values[flow] = value
    return values


def check_packages(command: str, names: Iterable[str]) -> None:
    """Raise E_CONFIG unless the packages of the command's extra are installed."""
    missing = [name for name in names if importlib.util.find_spec(name) is None]
    if missing:
        raise config_error(f"raytx {command} needs {', '.join(missing)}: {install_extra(command)}")


def check_certificate(certificate: Path | None, private_key: Path | None) -> None:
    if certificate is None:
        if private_key is not None:
            raise config_error("--private-key: also give the matching --certificate")
        return
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, private_key)
    except (OSError, ssl.SSLError) as error:
        raise config_error(
            f"--certificate, --private-key: cannot load these files: {error}"
        ) from None


def listen(host: str, port: int) -> socket.socket:
    try:
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        return socket.create_server((host, port), family=family)
    except OSError as error:
        raise config_error(
            f"--host {host} --port {port}: {error.strerror or error}; choose another port"
        ) from None


def run_server(
    app: Any,
    server: WebServer,
    *,
    connections_max: int,
    shutdown_s_max: int,
    before_shutdown: Callable[[], None] = lambda: None,
    lifespan: bool = False,
    outgoing_max: int = 0,
    until: Callable[[], bool] = lambda: False,
) -> bool:
    """Serve an ASGI application until SIGTERM or SIGINT, then finish the requests in flight.

    `before_shutdown` runs on the event loop when the shutdown begins. `outgoing_max` is the number
    of sockets that the application opens itself, which count against the open-file limit. The
    server also shuts down once `until` returns True, in which case the result is True.
    """
    # Import these lazily, because only `console` and `serve` need them.
    import uvicorn  # noqa: PLC0415

    from raytx.web_safety.bounded_http import bounded_protocol  # noqa: PLC0415

    class Server(uvicorn.Server):
        async def on_tick(self, counter: int) -> bool:
            return await super().on_tick(counter) or until()

        async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
            before_shutdown()
            await super().shutdown(sockets)

    served_max, sockets_max = connection_limits(connections_max, outgoing_max)
    config = uvicorn.Config(
        app,
        http=bounded_protocol(sockets_max),
        ws="none",
        log_level="warning",
        access_log=False,
        server_header=False,
        proxy_headers=False,
        lifespan="on" if lifespan else "off",
        limit_concurrency=served_max,
        timeout_graceful_shutdown=shutdown_s_max,
        ssl_certfile=server.certificate,
        ssl_keyfile=server.private_key,
    )
    # Uvicorn raises the signal again after its orderly shutdown.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit(0))
    Server(config).run([server.listener])
    return until()


def connection_limits(wanted: int, outgoing_max: int = 0) -> tuple[int, int]:
    """Return how many connections to serve, and how many to accept.

    A connection that is accepted but not served gets a 503.

    The open-file limit is first raised as far as permitted.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    reserved = FILES_RESERVED + outgoing_max
    needed = wanted + wanted // 4 + reserved
    if soft < needed:
        soft = min(needed, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    sockets_max = soft - min(reserved, soft // 2)
    served_max = min(wanted, sockets_max - sockets_max // 5)
    if served_max < wanted:
        typer.echo(
            f"raytx: the open-file limit of {soft} allows {served_max} connections; "
            f"{wanted} need a hard limit of {needed} (ulimit -Hn, LimitNOFILE)",
            err=True,
        )
    return served_max, sockets_max


def console_link(url: str, token: AccessToken) -> str:
    """Put the token in the fragment, which a browser sends to no server, not even as a referrer."""
    return f"{url}#token={token.text}"


def docs_link(url: str, token: AccessToken) -> str:
    """Make the token the URL's password, which a browser only sends in `Authorization`."""
    return url.replace("://", f"://raytx:{token.text}@", 1)


def shown_link(url: str, link: str) -> str:
    """Return the link for a terminal, and the plain URL for any output that may be a log."""
    return link if sys.stdout.isatty() else url


@contextmanager
def opened_in_browser(link: str, folder: Path) -> Iterator[None]:
    """Open a private file that leads to the link, since anyone can read a browser's arguments."""
    opener = folder / OPENER_FILE
    target = html.escape(link)
    opener.unlink(missing_ok=True)
    create_private_file(
        opener,
        f'<!doctype html><meta http-equiv="refresh" content="0; url={target}">'
        f'<a href="{target}">Open the console</a>\n',
    )
    try:
        webbrowser.open(opener.absolute().as_uri())
        yield
    finally:
        opener.unlink(missing_ok=True)
