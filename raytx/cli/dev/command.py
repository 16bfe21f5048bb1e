"""The options of `raytx dev`."""

from pathlib import Path
from typing import Annotated

import typer

from raytx.cli.dev.folder import DevFolder
from raytx.cli.options import DATA_DEFAULT, option, parse_directory
from raytx.cli.web import (
    API_PACKAGES,
    API_PORT_DEFAULT,
    Login,
    Port,
    WebServer,
    check_packages,
    listen,
)
from raytx.errors import invalid_input
from raytx.project.settings import read_project, require_app
from raytx.storage.postgres.url import is_url

_HOST = "127.0.0.1"


def dev(
    app: Annotated[
        str | None,
        typer.Argument(metavar="MODULE:APP", help="The app; by default, that of pyproject.toml."),
    ] = None,
    *,
    data: Annotated[
        str, typer.Option(metavar="FOLDER", envvar="RAYTX_DATA", help="Folder for the data.")
    ] = str(DATA_DEFAULT),
    port: Port = API_PORT_DEFAULT,
    schema: Annotated[
        Path | None,
        option("FILE", "SQL that fills each new database, or a folder with SERVICE.sql files."),
    ] = None,
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Delete the orders, state and private databases first.")
    ] = False,
    login: Login = True,
) -> None:
    """Run an app for development, with the console and the HTTP API; restart it on every save.

    A bug fails its order at once. Each PostgreSQL service without a URL gets a private database.

    Example: raytx dev shop.app:app --fresh
    """
    check_packages("dev", (*API_PACKAGES, "dotenv", "watchfiles"))
    if is_url(data):
        raise invalid_input("--data or RAYTX_DATA: raytx dev needs a folder of its own, not a URL")
    require_app(read_project(app=app, schema=schema))
    # Import these lazily, because they need the extra.
    from raytx.cli.dev.app_process import DevRun  # noqa: PLC0415
    from raytx.cli.dev.reloader import Reloader  # noqa: PLC0415

    folder = DevFolder(parse_directory(data, "--data"))
    with folder.claim() as lock, listen(_HOST, port) as listener:
        run = DevRun(folder, WebServer(_HOST, listener), app, schema, needs_login=login)
        Reloader(run, lock, is_fresh=fresh).run()
