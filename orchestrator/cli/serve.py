"""The command `raytx serve`: the HTTP API of one data directory."""

from __future__ import annotations

import gc
import os
from pathlib import Path
from typing import Annotated

import typer

from raytx.orchestrator.cli.options import DATA_DEFAULT, AppPath, Data, app_path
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
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.engines import place_at

PORT_DEFAULT = 8400
CONNECTIONS_MAX = 10_000
SHUTDOWN_S_MAX = 15
TOKEN_VARIABLE = "RAYTX_TOKEN"  # noqa: S105 - a name
SECRET_VARIABLE = "RAYTX_WEBHOOK_SECRET"  # noqa: S105 - a name
# Packages of the extra `serve`
PACKAGES = ("httpx2", "itsdangerous", "jinja2", "starlette", "uvicorn")

Host = Annotated[
    str,
    typer.Option(
        help="Address to listen on; by default only this machine reaches it. Others need a token."
    ),
]
Port = Annotated[int, typer.Option(min=0, max=65_535, help="0 = any free port.")]
TokenFile = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help=f"Has the bearer token that requests need; else the variable {TOKEN_VARIABLE}.",
    ),
]
AllowedHosts = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME", help="Another host name of this server without a token; repeatable."
    ),
]
AllowedOrigins = Annotated[
    list[str] | None,
    typer.Option(
        metavar="ORIGIN",
        help="Let the pages of this web site call the API (CORS), such as https://shop.example; "
        "repeatable.",
    ),
]
PathPrefix = Annotated[
    str,
    typer.Option(
        metavar="PATH", help="The path under which a proxy publishes the API, such as /shop."
    ),
]
Webhooks = Annotated[
    list[str] | None,
    typer.Option(
        metavar="[SAGA=]URL",
        help="Send the outcomes of a saga, or of all others, to this URL; repeatable.",
    ),
]
SecretFile = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE", help=f"Signs webhooks (whsec_...); else the variable {SECRET_VARIABLE}."
    ),
]
Address = Annotated[
    str | None,
    typer.Option(help="Ray cluster to start a deployment on, if none runs on the directory."),
]


def serve(
    context: typer.Context,
    *,
    data: Data = DATA_DEFAULT,
    host: Host = "127.0.0.1",
    port: Port = PORT_DEFAULT,
    token_file: TokenFile = None,
    allow_host: AllowedHosts = None,
    allow_origin: AllowedOrigins = None,
    path_prefix: PathPrefix = "",
    webhook: Webhooks = None,
    webhook_secret_file: SecretFile = None,
    certificate: Certificate = None,
    private_key: PrivateKey = None,
    app: AppPath = None,
    address: Address = None,
) -> None:
    """Accept transactions over HTTP; /docs on its address describes the API.

    Uses the deployment that runs on the data directory, or starts one for as long as it serves.

    Example: raytx serve --data orders --port 8400
    """
    with report_errors(as_json=False):
        check_packages("serve", PACKAGES)
        check_certificate(certificate, private_key)
        token = _token(token_file, host)
        urls = _webhooks(webhook or [])
        secret = _secret("--webhook-secret-file", webhook_secret_file, SECRET_VARIABLE) or ""
        listener = listen(host, port)
        # The packages of the extra, and Ray's client, take a second to import
        from raytx.orchestrator.client.client import connect  # noqa: PLC0415
        from raytx.orchestrator.serve.app import create_app  # noqa: PLC0415

        place = place_at(data)
        with (
            listener,
            connect(
                place.path, app=app_path(place, app, str(context.obj)), address=address
            ) as client,
        ):
            api = create_app(
                client,
                token=token,
                allowed_hosts=allow_host or [],
                webhooks=urls,
                webhook_secret=secret,
                allowed_origins=allow_origin or [],
                path_prefix=path_prefix,
            )
            url = url_of(host, listener, over_tls=certificate is not None) + path_prefix.lstrip("/")
            typer.echo(f"HTTP API of {place.data}: {url}  (Ctrl-C ends it)")
            # What is loaded now stays: the collector need not look at it again
            gc.collect()
            gc.freeze()
            run_server(
                api,
                listener,
                certificate,
                private_key,
                connections_max=CONNECTIONS_MAX,
                shutdown_s_max=SHUTDOWN_S_MAX,
                before_shutdown=api.state.end_waits,
                lifespan=True,
            )


def _token(file: Path | None, host: str) -> str | None:
    """The token that requests need; only an address of this machine may go without one."""
    token = _secret("--token-file", file, TOKEN_VARIABLE)
    if token is None and not is_loopback(host):
        raise DefiniteError(
            ErrorCode.CONFIG,
            f"--host {host}: other machines reach this address, so requests need a token; give "
            f"--token-file, or set {TOKEN_VARIABLE}",
        )
    return token


def _secret(option: str, file: Path | None, variable: str) -> str | None:
    """The secret from a file or, without one, from an environment variable."""
    if file is None:
        return os.environ.get(variable, "").strip() or None
    try:
        text = file.read_text(encoding="utf-8").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise DefiniteError(ErrorCode.CONFIG, f"{option}: {file} cannot be read: {error}") from None
    if not text:
        raise DefiniteError(ErrorCode.CONFIG, f"{option}: {file} is empty")
    return text


def _webhooks(given: list[str]) -> dict[str, str]:
    """URLs by the saga's name; "*" stands for all other sagas."""
    urls: dict[str, str] = {}
    for text in given:
        saga, equals, url = text.partition("=")
        # The URL may have an equals sign too
        if not equals or not saga.isidentifier():
            saga, url = "*", text
        if saga in urls:
            raise DefiniteError(
                ErrorCode.CONFIG, f"--webhook: two URLs for {'all sagas' if saga == '*' else saga}"
            )
        urls[saga] = url
    return urls
