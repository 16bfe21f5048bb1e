"""`raytx test` without a target, which tests the app that pyproject.toml names."""

from contextlib import ExitStack
from dataclasses import replace
from typing import Annotated

import typer

from raytx.cli.options import Json
from raytx.cli.project import read_project
from raytx.cli.testing import Effort, Setup, prove

OptionalTarget = Annotated[
    str | None,
    typer.Argument(
        metavar="MODULE:FLOW",
        help="A flow; or MODULE:APP for all that have an example. The default is the app of "
        "pyproject.toml, with its schema on a private server.",
    ),
]


def prove_project(
    target: OptionalTarget = None, *, effort: Effort, setup: Setup, as_json: Json = False
) -> None:
    with ExitStack() as stack:
        if target is None:
            from raytx.testing.postgres_server import FOR_SERVICES, PostgresServer  # noqa: PLC0415 - keeps --help fast

            target, schema = read_project(setup.app, setup.schema)
            setup = replace(setup, schema=schema)
            if schema and not (setup.postgres or setup.mysql):
                server = stack.enter_context(PostgresServer(fsync="off", **FOR_SERVICES))
                setup = replace(setup, postgres=server.url)
        prove(target, effort=effort, setup=setup, as_json=as_json)


prove_project.__doc__ = prove.__doc__
