"""What `raytx console` and `raytx serve` share: packages, certificate, address and web server."""

from __future__ import annotations

import importlib.util
import resource
import signal
import socket
import ssl
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raytx.orchestrator.errors import DefiniteError, ErrorCode

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterable

# For everything but connections: readers of the log, the deployment's sockets, webhooks
FILES_RESERVED = 256

Certificate = Annotated[
    Path | None, typer.Option(metavar="PEM", help="Serve TLS with this certificate chain.")
]
PrivateKey = Annotated[
    Path | None, typer.Option(metavar="PEM", help="Private key of the certificate.")
]


def check_packages(command: str, names: Iterable[str]) -> None:
    """Check that the packages of a command's extra, which has its name, are installed.

    Raises:
        DefiniteError: E_CONFIG, with what to install.
    """
    missing = [name for name in names if importlib.util.find_spec(name) is None]
    if missing:
        raise DefiniteError(
            ErrorCode.CONFIG,
            f"raytx {command} needs {', '.join(missing)}: pip install 'raytx[{command}]'",
        )


def check_certificate(certificate: Path | None, private_key: Path | None) -> None:
    """Check that a server can use a certificate; None = it serves without TLS.

    Raises:
        DefiniteError: E_CONFIG.
    """
    if certificate is None:
        if private_key is not None:
            raise DefiniteError(ErrorCode.CONFIG, "--private-key: give its --certificate too")
        return
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, private_key)
    except (OSError, ssl.SSLError) as error:
        raise DefiniteError(
            ErrorCode.CONFIG, f"--certificate, --private-key: they cannot be used: {error}"
        ) from None


def listen(host: str, port: int) -> socket.socket:
    """Listen on an address; port 0 = any free one.

    Raises:
        DefiniteError: E_CONFIG: that is not possible.
    """
    try:
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        return socket.create_server((host, port), family=family)
    except OSError as error:
        raise DefiniteError(
            ErrorCode.CONFIG,
            f"--host {host} --port {port}: {error.strerror or error}; choose another port",
        ) from None


def url_of(host: str, listener: socket.socket, *, over_tls: bool) -> str:
    """The URL of a server that listens."""
    shown = f"[{host}]" if ":" in host else host
    return f"{'https' if over_tls else 'http'}://{shown}:{listener.getsockname()[1]}/"


def run_server(
    app: Any,
    listener: socket.socket,
    certificate: Path | None,
    private_key: Path | None,
    *,
    connections_max: int,
    shutdown_s_max: int,
    before_shutdown: Callable[[], None] = lambda: None,
    lifespan: bool = False,
) -> None:
    """Serve an ASGI application until SIGTERM or SIGINT; requests under way are finished then.

    Args:
        app: the application.
        listener: where it listens.
        certificate: for TLS; None = without.
        private_key: of the certificate, if that does not contain it.
        connections_max: further ones are refused; fewer if the open-file limit demands it.
        shutdown_s_max: how long the requests under way may take at the end.
        before_shutdown: called on the event loop when the end begins.
        lifespan: whether the application has to be told of its start and end.
    """
    # Only the two commands need it
    import uvicorn  # noqa: PLC0415

    class Server(uvicorn.Server):
        async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
            before_shutdown()
            await super().shutdown(sockets)

    served_max, sockets_max = connection_limits(connections_max)
    config = uvicorn.Config(
        app,
        http=_bounded_protocol(sockets_max),
        log_level="warning",
        access_log=False,
        server_header=False,
        proxy_headers=False,
        lifespan="on" if lifespan else "off",
        limit_concurrency=served_max,
        timeout_graceful_shutdown=shutdown_s_max,
        ssl_certfile=certificate,
        ssl_keyfile=private_key,
    )
    # Uvicorn raises the signal again after its orderly shutdown
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit(0))
    Server(config).run([listener])


def connection_limits(wanted: int) -> tuple[int, int]:
    """Fit the connections into the open-file limit, which is raised first as far as is allowed.

    Returns:
        How many connections are served, and how many are accepted. Those in between get a 503.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = wanted + wanted // 4 + FILES_RESERVED
    if soft < needed:
        soft = min(needed, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    sockets_max = soft - min(FILES_RESERVED, soft // 2)
    served_max = min(wanted, sockets_max - sockets_max // 5)
    if served_max < wanted:
        typer.echo(
            f"raytx: the open-file limit of {soft} allows {served_max} connections; "
            f"{wanted} need a hard limit of {needed} (ulimit -Hn, LimitNOFILE)",
            err=True,
        )
    return served_max, sockets_max


def _bounded_protocol(sockets_max: int) -> Any:
    """Uvicorn's own limit answers requests with 503, but it accepts any number of connections."""
    from uvicorn.protocols.http.auto import AutoHTTPProtocol  # noqa: PLC0415 - an extra

    class BoundedProtocol(AutoHTTPProtocol):  # type: ignore[misc, valid-type]
        def connection_made(self, transport: asyncio.Transport) -> None:
            super().connection_made(transport)
            if len(self.connections) > sockets_max:
                transport.abort()

    return BoundedProtocol
