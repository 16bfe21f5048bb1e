"""The HTTP API as an application of Ray Serve."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raytx.orchestrator.client.client import connect
from raytx.orchestrator.client.data_path import named_directory
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.serve.app import create_app

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from starlette.types import ASGIApp

# Requests mostly wait for their outcomes: with Ray Serve's default of 5, five slow transactions
# would block a replica
ONGOING_REQUESTS_MAX = 1_000


def ray_serve_app(
    data: str | Path = "raytx-data",
    *,
    app: str | None = None,
    token: str | None = None,
    allowed_hosts: Iterable[str] = (),
    webhooks: Mapping[str, str] | None = None,
    webhook_secret: str = "",
    allowed_origins: Iterable[str] = (),
    deployment: Mapping[str, Any] | None = None,
) -> Any:
    """Make the HTTP API a Ray Serve application, for `serve.run` or `serve run`.

    Every replica connects to the deployment on the data directory, so it must run on a machine that
    has the directory.

    Args:
        data: the data directory.
        app: import path of the app, where nothing runs or ran on the directory.
        token: as for `create_app`, like the next four.
        allowed_hosts: see there.
        webhooks: see there; one replica sends them.
        webhook_secret: see there.
        allowed_origins: see there.
        deployment: options of `serve.deployment`, such as `{"num_replicas": 2}`.
            `max_ongoing_requests` is 1,000 unless it is given here.

    Raises:
        DefiniteError: E_CONFIG: Ray Serve is not installed.
    """
    try:
        from ray import serve  # noqa: PLC0415 - an extra of Ray
    except ImportError as error:
        raise DefiniteError(
            ErrorCode.CONFIG, f"Ray Serve is not installed ({error}): pip install 'ray[serve]'"
        ) from None
    path, hosts, origins = str(named_directory(data)), list(allowed_hosts), list(allowed_origins)

    def build() -> ASGIApp:
        return create_app(
            connect(path, app=app),
            token=token,
            allowed_hosts=hosts,
            webhooks=webhooks,
            webhook_secret=webhook_secret,
            allowed_origins=origins,
        )

    class Raytx:
        """Replaced by the application that `build` makes in each replica."""

    options = {"max_ongoing_requests": ONGOING_REQUESTS_MAX, **(deployment or {})}
    return serve.deployment(**options)(serve.ingress(build)(Raytx)).bind()
