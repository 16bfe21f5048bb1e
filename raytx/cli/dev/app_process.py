"""One run of the app under `raytx dev`, from its import until the next save."""

import hashlib
import logging
import os
import secrets
import shlex
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Final

from starlette.responses import PlainTextResponse
from starlette.types import Receive, Scope, Send

from raytx.app_code.user_code import traceback_end
from raytx.application.app import App, load_app
from raytx.cli.dev.folder import DevFolder
from raytx.cli.dev.outside_files import imported_from_outside
from raytx.cli.dev.preloading import libraries_in_use
from raytx.cli.dev.private_server import is_private, stop_server
from raytx.cli.dev.terminal import OrderLines, WarningLines, name_orders, say
from raytx.cli.options import DATA_DEFAULT
from raytx.cli.web import (
    CONSOLE_CONNECTIONS_MAX,
    WebServer,
    console_link,
    docs_link,
    run_server,
    shown_link,
    token_in_environment,
)
from raytx.client.client import Client
from raytx.client.connecting import connect_in_process
from raytx.console.connection import ConsoleConnection
from raytx.console.queries import Queries
from raytx.console.security import Access
from raytx.console.site import build_site
from raytx.definitions.settings import Settings
from raytx.deploy.check.obstacles import UnfitCodeError
from raytx.deploy.databases.foreign_votes import foreign_votes
from raytx.deploy.databases.own_databases import (
    ServiceDatabases,
    deployed_databases,
    need_for_votes,
)
from raytx.deploy.databases.settle import databases_without_code, settle
from raytx.errors import RaytxError, config_error
from raytx.extras import from_extra
from raytx.project.env_file import load_env
from raytx.project.settings import Project, env_path_here, read_project, require_app
from raytx.serve.app import create_app
from raytx.storage.place import Place
from raytx.values.redaction import redact
from raytx.web_safety.token_file import API_TOKEN_FILE, CONSOLE_TOKEN_FILE, AccessToken

if TYPE_CHECKING:
    from raytx.cli.dev.databases import DevDatabases

# The console has all other paths.
_API_PATHS: Final = ("/v1/", "/docs", "/openapi.json")
# An opening transaction that takes longer goes on while the app serves.
_OPENING_S_MAX: Final = 3.0
_NOT_RUNNING: Final = "The app is not running. The terminal of `raytx dev` says why.\n"


@dataclass(frozen=True)
class DevRun:
    """What all runs of the app share. `secret` lets logins and forms outlast a restart."""

    folder: DevFolder
    server: WebServer
    app: str | None
    schema: Path | None
    needs_login: bool = True
    secret: str = field(default_factory=secrets.token_urlsafe)

    def console_token(self) -> AccessToken | None:
        return AccessToken(self.folder.path / CONSOLE_TOKEN_FILE) if self.needs_login else None

    def generated_api_token(self) -> AccessToken | None:
        """Return the API's token, unless the shell or `.env` supplies one."""
        is_needed = self.needs_login and token_in_environment() is None
        return AccessToken(self.folder.path / API_TOKEN_FILE) if is_needed else None


def run_app(run: DevRun, *, is_fresh: bool) -> None:
    """Serve until SIGTERM, or return after saying why the app cannot run."""
    logger = logging.getLogger("raytx")
    logger.handlers = [WarningLines()]
    logger.propagate = False
    try:
        _run(run, is_fresh=is_fresh)
    except UnfitCodeError as error:
        say(f"The edit does not fit the stored data: {redact(error.message)}", "red")
        name_orders(run.folder.place, error.transactions)
        again = shlex.join([*(word for word in sys.argv[1:] if word != "--fresh"), "--fresh"])
        say(f"Undo the edit, or press Ctrl-C and delete the data with: raytx {again}", "yellow")
    except RaytxError as error:
        if error.field == "app" and (cause := error.__cause__):
            say(_source_of(cause) if isinstance(cause, SyntaxError) else traceback_end(cause))
        say(f"error {error.code}: {redact(error.message)}", "red")


def answer_for_app(run: DevRun) -> None:
    """Keep requests from hanging while the app cannot run."""
    answer = PlainTextResponse(_NOT_RUNNING, HTTPStatus.SERVICE_UNAVAILABLE, {"Refresh": "2"})
    run_server(answer, run.server, connections_max=CONSOLE_CONNECTIONS_MAX, shutdown_s_max=1)


def _run(run: DevRun, *, is_fresh: bool) -> None:
    folder = run.folder
    _load_env(folder)
    project = require_app(read_project(app=run.app, schema=run.schema))
    path = project.app
    app, databases = _prepared_app(folder, project, is_fresh=is_fresh)
    if app.databases:
        databases.append(f"In production, {need_for_votes(app)}.")
    _introduce(run, app, databases)
    orders = OrderLines(folder.place)
    settings = Settings(fail_fast=True)
    # The deploy check would run a copy of the previous code, and stop at its breakpoints.
    with connect_in_process(folder.path, path, settings, copies_code=False) as client:
        orders.start()
        opening = threading.Thread(target=_open, args=(folder, client), daemon=True)
        opening.start()
        opening.join(_OPENING_S_MAX)
        try:
            _serve(run, client, path)
        finally:
            # Ctrl-C is followed by a SIGTERM, which must not cut the deployment's stop short.
            signal.signal(signal.SIGTERM, signal.SIG_IGN)


def _load_env(folder: DevFolder) -> None:
    was_set = "RAYTX_DATA" in os.environ
    file = env_path_here()
    load_env(file)
    named = "" if was_set else os.environ.get("RAYTX_DATA", "")
    if named and Path(named).expanduser().resolve() != folder.path:
        say(
            f"warning: {file} sets RAYTX_DATA, which raytx's commands do not read there. This run "
            f"uses {folder.typed}: give --data, or export the variable in your shell.",
            "yellow",
        )


def _prepared_app(folder: DevFolder, project: Project, *, is_fresh: bool) -> tuple[App, list[str]]:
    """Import the app and give it its databases. Also return the lines that describe those."""
    databases = None
    if project.database_variables:
        databases = _databases(folder, project, "`database_variable`")
    if is_fresh:
        # The import may need the databases that are about to be replaced.
        can_wait = databases is not None and not supplied_databases(folder)
        start_afresh(folder, App([], []) if can_wait else _imported(folder, project.app))
    folder.note_other_runs()
    if databases:
        databases.create_named()
    app = _imported(folder, project.app)
    if app.databases and not databases:
        databases = _databases(folder, project, f"service {min(app.databases)!r}")
    lines = databases.provide(app) if databases else []
    foreign = foreign_votes(folder.place, app) if app.databases else []
    return app, [*lines, *(f"warning   {vote.problem}; {vote.remedy}" for vote in foreign)]


def _imported(folder: DevFolder, path: str) -> App:
    try:
        return load_app(path)
    finally:
        outside_files = imported_from_outside(Path.cwd(), sys.exception())
        folder.note(outside_files=outside_files, libraries=libraries_in_use())


def _databases(folder: DevFolder, project: Project, feature: str) -> DevDatabases:
    with from_extra("postgres", feature):
        from raytx.cli.dev.databases import DevDatabases  # noqa: PLC0415 - psycopg is an extra
    return DevDatabases(folder, project)


def _introduce(run: DevRun, app: App, databases: list[str]) -> None:
    """Print the addresses and examples, unless the previous run has printed the same."""
    text = "\n".join([*_addresses(run), *databases, *_examples(run.folder, app)])
    # The text may contain tokens, which belong in their own files only.
    digest = hashlib.sha256(text.encode(errors="replace")).hexdigest()
    if digest != run.folder.notes().introduction:
        run.folder.note(introduction=digest)
        say(text)


def _addresses(run: DevRun) -> Iterator[str]:
    # The overview's totals are reset by every save, so link to the list of orders.
    console = f"{run.server.url}transactions"
    docs = f"{run.server.url}docs"
    if console_token := run.console_token():
        console = shown_link(console, console_link(console, console_token))
    if api_token := run.generated_api_token():
        docs = shown_link(docs, docs_link(docs, api_token))
    yield f"console   {console}"
    yield f"HTTP API  {docs}"
    if tokens := list(filter(None, (console_token, api_token))):
        yield "tokens    " + ", ".join(str(run.folder.typed / token.path.name) for token in tokens)


def _examples(folder: DevFolder, app: App) -> Iterator[str]:
    data = "" if folder.typed == DATA_DEFAULT else f" --data {shlex.quote(str(folder.typed))}"
    for flow in app.flows:
        # The flow may have no example, or one that cannot be written as JSON.
        with suppress(RaytxError, ValueError):
            example = shlex.quote(
                app.flow_named(flow.name).sample(0).model_dump_json(by_alias=True)
            )
            # Some shells' `echo` interprets backslashes.
            echo = "printf %s" if "\\" in example else "echo"
            yield f"try       {echo} {example} | raytx submit - --flow {flow.name}{data}"
            return
    yield f"try       raytx submit FILE{data}  (a flow's `example` would be shown here)"


def _open(folder: DevFolder, client: Client) -> None:
    """Run each opening transaction until it has committed once."""
    notes = folder.notes()
    try:
        inputs = client.deployment.app.opening_inputs()
        for number, (flow, data) in list(enumerate(inputs))[notes.opened :]:
            key = f"opening-{number}.{notes.failed_openings}".removesuffix(".0")
            if not client.submit(flow.name, data, key=key).outcome().committed:
                folder.note(failed_openings=notes.failed_openings + 1)
                return
            folder.note(opened=number + 1)
    except RaytxError as error:
        say(f"The app's opening is incomplete: {redact(error.message)}", "yellow")


def _serve(run: DevRun, client: Client, path: str) -> None:
    place = run.folder.place
    failures = list[str]()
    generated = run.generated_api_token()
    api = create_app(client, token=generated.text if generated else token_in_environment())
    if generated:
        api.state.follow_token(generated)
    port = run.server.listener.getsockname()[1]
    access = Access(run.console_token(), cookie=f"raytx_console_{port}", secret=run.secret)
    connection = ConsoleConnection(place)
    console = build_site(Queries(place, path), connection, access)

    async def site(scope: Scope, receive: Receive, send: Send) -> None:
        is_api = scope["type"] == "lifespan" or scope["path"].startswith(_API_PATHS)
        if is_api:
            await api(scope, receive, send)
        else:
            await console(scope, receive, send)

    client.deployment.on_failure(failures.append)
    connection.start()
    with closing(connection):
        say(f"{path} is running. Save a file to restart it, or press Ctrl-C to stop.", "green")
        run_server(
            site,
            run.server,
            connections_max=CONSOLE_CONNECTIONS_MAX,
            shutdown_s_max=1,
            before_shutdown=api.state.end_waits,
            lifespan=True,
            until=lambda: bool(failures),
        )
    say(failures[0] if failures else "", "red")


def _source_of(error: SyntaxError) -> str:
    return f'  File "{error.filename}", line {error.lineno}\n    {(error.text or "").strip()}'


def start_afresh(folder: DevFolder, app: App) -> None:
    _refuse_real_data(folder)
    place = folder.place
    supplied = supplied_databases(folder)
    known = {**databases_without_code(place).databases, **app.databases} if supplied else {}
    if supplied and not place.is_taken():
        # An order that has committed in one database must commit in the others too.
        settle(place, App([known[name] for name in supplied], []), {})
    with ExitStack() as stack:
        stack.callback(place.lock().release)
        if supplied:
            _refuse_open_votes(place, App([known[name] for name in supplied], []))
        stop_server(folder.path, deletes=True)
        folder.empty()
    say("Starting from nothing. Holds at providers, such as card authorizations, remain.", "yellow")
    if supplied:
        say(f"Your own databases keep their rows: {', '.join(supplied)}.", "yellow")


def supplied_databases(folder: DevFolder) -> list[str]:
    """Name the services of the last run that have used a database of the user's."""
    addresses = deployed_databases(folder.place)
    return [name for name, address in addresses.items() if not is_private(address, folder.path)]


def _refuse_real_data(folder: DevFolder) -> None:
    folder.note_other_runs()
    if folder.notes().has_other_runs:
        raise config_error(
            f"--fresh has deleted nothing: `raytx up` or a program has run on {folder.typed}, so "
            "it may have real orders. Stop this command, and name a new folder with --data, or "
            "delete this one yourself"
        )


def _refuse_open_votes(place: Place, app: App) -> None:
    """A vote that `settle` has left may have committed, perhaps in a copy of this data."""
    with ServiceDatabases(place, app) as databases:
        votes = databases.ask(lambda database: database.votes())
    if problems := [text for name, text in databases.problems.items() if name in app.databases]:
        raise config_error(
            f"--fresh has deleted nothing, because rows could stay locked: {problems[0]}. If that "
            f"database is gone for good, stop this command and delete {place.path}"
        )
    if unsettled := [name for name, found in votes.items() if found]:
        raise config_error(
            f"--fresh has deleted nothing, because the database of {unsettled[0]!r} has a prepared "
            "transaction that may have committed: run `raytx settle`, or name a new folder with "
            "--data"
        )
