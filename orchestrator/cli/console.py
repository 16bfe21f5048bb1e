"""The command `raytx console`: the web console of one data directory."""

from __future__ import annotations

import socket
import webbrowser
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raytx.orchestrator.cli.options import DATA_DEFAULT, AppPath, Data, app_path, existing
from raytx.orchestrator.cli.output import report_errors
from raytx.orchestrator.cli.web_server import (
    Certificate,
    PrivateKey,
    check_certificate,
    check_packages,
    listen,
    run_server,
    url_of,
)
from raytx.orchestrator.deploy.loopback import is_loopback
from raytx.orchestrator.storage.place import Place

if TYPE_CHECKING:
    from raytx.orchestrator.console.security import Access

PORT_DEFAULT = 8300
CONNECTIONS_MAX = 100
SHUTDOWN_S_MAX = 3
TOKEN_FILE = "console.token"  # noqa: S105 - a name
# Packages of the extra `console`
PACKAGES = ("itsdangerous", "jinja2", "starlette", "uvicorn")


def console(
    context: typer.Context,
    *,
    data: Data = DATA_DEFAULT,
    host: Annotated[
        str, typer.Option(help="Address to listen on; by default only this machine reaches it.")
    ] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65_535, help="0 = any free port.")] = PORT_DEFAULT,
    open_browser: Annotated[bool, typer.Option("--open", help="Open it in a browser.")] = False,
    login: Annotated[
        bool, typer.Option("--login", help="Ask for the token on loopback, too.")
    ] = False,
    new_token: Annotated[
        bool, typer.Option("--new-token", help="Make a new token; the old one is void.")
    ] = False,
    allow_host: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Another host name of this console; repeatable."),
    ] = None,
    certificate: Certificate = None,
    private_key: PrivateKey = None,
    app: AppPath = None,
) -> None:
    """Show transactions on a web page, and act on them; read-only while the deployment is down.

    Example: raytx console --data orders --open
    """
    with report_errors(as_json=False):
        check_packages("console", PACKAGES)
        place = existing(data)
        check_certificate(certificate, private_key)
        listener = listen(host, port)
        try:
            access = _access(
                place,
                host,
                listener,
                login=login,
                new_token=new_token,
                names=allow_host or [],
                over_tls=certificate is not None,
            )
            url = url_of(host, listener, over_tls=access.over_tls)
            typer.echo(f"console of {place.data}: {url}  (Ctrl-C ends it)")
            _print_token(access, place)
            if open_browser:
                webbrowser.open(url)
            _serve(
                place,
                app_path(place, app, str(context.obj)),
                access,
                listener,
                certificate,
                private_key,
            )
        finally:
            listener.close()


def _access(
    place: Place,
    host: str,
    listener: socket.socket,
    *,
    login: bool,
    new_token: bool,
    names: list[str],
    over_tls: bool,
) -> Access:
    # Starlette belongs to the extra
    from raytx.orchestrator.console import security  # noqa: PLC0415

    address, port = listener.getsockname()[:2]
    on_loopback = is_loopback(address)
    own = [] if on_loopback else [socket.gethostname(), socket.getfqdn(), host]
    needs_token = login or new_token or not on_loopback
    return security.Access(
        token=security.AccessToken(place.path / TOKEN_FILE, renew=new_token)
        if needs_token
        else None,
        names=frozenset(name.lower() for name in ("localhost", *own, *names)),
        any_address=not on_loopback,
        over_tls=over_tls,
        cookie=f"raytx_console_{port}",
    )


def _print_token(access: Access, place: Place) -> None:
    if access.token is None:
        return
    path = place.path / TOKEN_FILE
    typer.echo(
        f"token: {access.token.text}  (printed only once; it is stored in {path})"
        if access.token.is_new
        else f"token: see {path}"
    )
    if access.any_address and not access.over_tls:
        typer.echo(
            "warning: token and pages are sent unencrypted: use --certificate and --private-key, "
            "or an SSH tunnel to a console on loopback",
            err=True,
        )


def _serve(  # noqa: PLR0917
    place: Place,
    app: str,
    access: Access,
    listener: socket.socket,
    certificate: Path | None,
    private_key: Path | None,
) -> None:
    # Only this command needs them
    from raytx.orchestrator.console.agent_client import AgentClient  # noqa: PLC0415
    from raytx.orchestrator.console.queries import Queries  # noqa: PLC0415
    from raytx.orchestrator.console.site import build_site  # noqa: PLC0415

    agent = AgentClient(place)
    site = build_site(Queries(place, app), agent, access)
    agent.start()
    try:
        run_server(
            site,
            listener,
            certificate,
            private_key,
            connections_max=CONNECTIONS_MAX,
            shutdown_s_max=SHUTDOWN_S_MAX,
        )
    finally:
        agent.close()
