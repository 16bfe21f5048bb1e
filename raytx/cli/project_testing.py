"""Completes `raytx test` from the project: its app, its variables, and a schema on a server."""

# ruff: noqa: PLC0415 - late imports keep --help fast, and psycopg is an extra

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated

import typer

from raytx.cli.env_for_test import EnvForTest, NeedsOtherVariables, command_line
from raytx.cli.options import Json
from raytx.cli.output import print_note
from raytx.cli.testing import Effort, Setup, prove
from raytx.errors import DefiniteError
from raytx.extras import from_extra
from raytx.project.settings import PYPROJECT, Project, read_project, require_app

if TYPE_CHECKING:
    from raytx.testing.private_databases.for_tests import ProjectDatabases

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
    project = _project_for(target, setup)
    env = EnvForTest(project)
    env.load()
    # A replay gets these from the project too, which is the only source of a private server.
    implied = {name for name in ("postgres", "schema") if not getattr(setup, name)}
    implied.update(["target"] if target is None else [])
    try:
        with _errors_checked(env), ExitStack() as stack:
            prove(
                target or project.app,
                effort=effort,
                setup=_completed(target, setup, project, stack),
                as_json=as_json,
                implied=implied,
                project=project,
                before_report=env.check_failures,
            )
    except NeedsOtherVariables as need:
        arguments = command_line(target, effort, setup, as_json=as_json)
        raise typer.Exit(env.start_again(need, arguments)) from None


prove_project.__doc__ = prove.__doc__


def _project_for(target: str | None, setup: Setup) -> Project:
    if target is None:
        return require_app(read_project(app=setup.app, schema=setup.schema))
    try:
        project = read_project()
    except DefiniteError as error:
        print_note(f"{PYPROJECT} is ignored: {error.message}")
        return Project()
    has_tables = project.schema or project.migrate
    return read_project(schema=setup.schema) if has_tables else project


@contextmanager
def _errors_checked(env: EnvForTest) -> Iterator[None]:
    from raytx.testing.run_all import AppImportError

    try:
        yield
    except AppImportError as error:
        env.check_import_error(error.message)
        raise
    except DefiniteError as error:
        env.check_failures([error.message])
        raise


def _completed(target: str | None, setup: Setup, project: Project, stack: ExitStack) -> Setup:
    from raytx.testing.private_databases.guarded_server import TemporaryServer
    from raytx.testing.run_all import CheckPlan, app_with_tables

    databases = _databases(project, stack) if project.database_variables else None
    schema = project.schema or setup.schema
    if not (schema or project.migrate):
        return setup
    if target is not None or project.migrate:
        plan = CheckPlan(target=target or project.app, app=setup.app, schema=setup.schema)
        app = app_with_tables(plan, only_if_used=target is not None)
        if app is None:
            return setup
        if project.migrate:
            databases = databases or _databases(project, stack)
            schema = databases.dump_schema(app, Path(stack.enter_context(TemporaryDirectory())))
    if setup.postgres or setup.mysql:
        return replace(setup, schema=schema)
    server = databases.server if databases else stack.enter_context(TemporaryServer().running())
    return replace(setup, schema=schema, postgres=server.url)


def _databases(project: Project, stack: ExitStack) -> ProjectDatabases:
    with from_extra("postgres", "a test on PostgreSQL"):
        from raytx.testing.private_databases.for_tests import project_databases
    return stack.enter_context(project_databases(project))
