"""The command `raytx`: all commands of a deployment together, and `raytx up` and `raytx audit`."""

import json
import sys
import time
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Annotated, Any

import typer

from raytx.orchestrator.cli import output
from raytx.orchestrator.cli.backup import backup
from raytx.orchestrator.cli.console import console
from raytx.orchestrator.cli.copy import copy
from raytx.orchestrator.cli.doctor import doctor
from raytx.orchestrator.cli.down import down
from raytx.orchestrator.cli.list_transactions import list_transactions
from raytx.orchestrator.cli.metrics import metrics
from raytx.orchestrator.cli.operate import acts, cancel, pause, resolve, resume, retry
from raytx.orchestrator.cli.options import (
    DATA_DEFAULT,
    AppPath,
    Data,
    Json,
    WorkingDir,
    app_path,
    cluster_folder,
    existing,
    import_app,
)
from raytx.orchestrator.cli.output import EXIT_BAD, print_note, print_result, report_errors
from raytx.orchestrator.cli.prove import prove
from raytx.orchestrator.cli.query import query
from raytx.orchestrator.cli.reload import reload
from raytx.orchestrator.cli.serve import serve
from raytx.orchestrator.cli.show import show
from raytx.orchestrator.cli.status import status
from raytx.orchestrator.cli.submit import submit
from raytx.orchestrator.cli.top import top
from raytx.orchestrator.cli.watch import watch
from raytx.orchestrator.core.settings import LogLevel, Settings, make_settings
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.telemetry.event_log import redact_user_lines
from raytx.orchestrator.transaction_log.names import did_you_mean

Shards = Annotated[int | None, typer.Option(min=1, max=64, help="Number of orchestrators.")]
Address = Annotated[
    str | None,
    typer.Option(help="Join the Ray cluster at host:port, or auto, instead of starting a head."),
]


def build_cli(default_app: str) -> typer.Typer:
    """Build the command line that every deployment has.

    Args:
        default_app: import path of the app where neither `--app` nor an earlier run of the data
            directory names one.
    """
    cli = typer.Typer(
        name="raytx",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
        help="Transactions across services on Ray: all steps of an order commit, or none does.",
    )

    @cli.callback()
    def start(
        context: typer.Context,
        *,
        _version: Annotated[
            bool,
            typer.Option(
                "--version", callback=_print_version, is_eager=True, help="Print the version."
            ),
        ] = False,
    ) -> None:
        context.obj = default_app
        redact_user_lines()
        # Apps are usually in the working directory, where an installed script does not search.
        if str(Path.cwd()) not in sys.path:
            sys.path.append(str(Path.cwd()))

    for panel, commands in _PANELS.items():
        for name, command in commands.items():
            cli.command(name, rich_help_panel=panel)(command)
    return cli


def up(
    context: typer.Context,
    *,
    data: Data = DATA_DEFAULT,
    app: AppPath = None,
    shards: Shards = None,
    address: Address = None,
    working_dir: WorkingDir = None,
    dashboard: Annotated[
        bool, typer.Option(help="Start Ray's dashboard with the Ray head.")
    ] = True,
    foreground: Annotated[
        bool, typer.Option("--foreground", help="Keep running until SIGTERM or SIGINT.")
    ] = False,
    log_level: Annotated[
        LogLevel | None, typer.Option(case_sensitive=False, help="Lowest level in the log files.")
    ] = None,
    setting: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="NAME=VALUE", help="Any other setting; repeatable."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Start a deployment on a data directory, and return once it is ready.

    Open transactions of an earlier run on this directory continue.

    Example: raytx up --data orders --app shop.orders:app --shards 2
    """
    # Commands import what only they need, so that each starts quickly.
    from raytx.orchestrator.deploy.code_copy import add_deployed_code  # noqa: PLC0415
    from raytx.orchestrator.deploy.start_stop import bring_up, forward_signals  # noqa: PLC0415

    with report_errors(as_json=as_json):
        place = place_at(data)
        folder = cluster_folder(working_dir, on_cluster=place.is_shared and bool(address))
        app_was_chosen = app is not None or place.record() is not None
        settings = parse_settings(
            setting or [], place.settings(), shards=shards, log_level=log_level
        )
        path = app_path(place, app, str(context.obj))
        code = "" if app or folder else add_deployed_code(place, path)
        if code:
            print_note(f"{path} is not found here: running the copy in {place.path}/code")
        began_s = time.monotonic()
        with output.progress_messages() as progress:
            record, keeper = bring_up(
                place,
                path,
                settings,
                code=code,
                working_dir=folder,
                address=address,
                dashboard=dashboard,
                foreground=foreground,
                progress=progress,
            )
        result = output.deployment_json(record, place.data) | {
            "seconds": round(time.monotonic() - began_s, 2)
        }
        print_result(result, output.deployment_text(record, place.data), as_json=as_json)
        if not app_was_chosen:
            print_note(
                f"this is the example shop, {context.obj}; to deploy your own app, "
                "give --app MODULE:ATTRIBUTE and another --data directory"
            )
        if foreground:
            raise typer.Exit(forward_signals(keeper))


def audit(
    context: typer.Context, *, data: Data = DATA_DEFAULT, app: AppPath = None, as_json: Json = False
) -> None:
    """Check every transaction against the log and all services; exit 1 if anything is wrong.

    Works with the deployment up or down.

    Example: raytx audit --data orders --json
    """
    with report_errors(as_json=as_json):
        from raytx.orchestrator.admin.audit import audit as run_audit  # noqa: PLC0415

        place = existing(data)
        with output.progress_bar() as progress:
            report = run_audit(place.path, import_app(place, app, str(context.obj)), progress)
        print_result(report.to_json(), output.audit_text(report), as_json=as_json)
    raise typer.Exit(0 if report.ok else EXIT_BAD)


def parse_settings(assignments: list[str], last: dict[str, Any], **chosen: Any) -> Settings:
    """Make settings from `--set` options, other options, and the settings of the last run.

    Args:
        assignments: `NAME=VALUE`, where the value is JSON or text.
        last: the settings of the last run, which hold where nothing else is given.
        chosen: settings that have an option of their own; None = not given.

    Raises:
        DefiniteError: E_CONFIG, naming the setting.
    """
    values = last | {name: value for name, value in chosen.items() if value is not None}
    for assignment in assignments:
        name, equals, text = assignment.partition("=")
        if not equals:
            raise DefiniteError(ErrorCode.CONFIG, f"--set: {assignment!r} is not NAME=VALUE")
        name = name.strip()
        if name not in Settings.model_fields:
            raise DefiniteError(
                ErrorCode.CONFIG,
                f"--set: there is no setting {name!r}{did_you_mean(name, Settings.model_fields)}",
            )
        try:
            values[name] = json.loads(text)
        except json.JSONDecodeError as error:
            if text.lstrip()[:1] in {"{", "["}:
                raise DefiniteError(
                    ErrorCode.CONFIG, f"--set: {name}: not JSON: {error.msg}, column {error.colno}"
                ) from None
            values[name] = text
    return make_settings(**values)


def _print_version(given: bool) -> None:  # noqa: FBT001 - typer calls it
    if given:
        typer.echo(f"raytx {version('raytx')}")
        raise typer.Exit


# `raytx --help` lists the commands under these headings.
_PANELS: dict[str, dict[str, Callable[..., None]]] = {
    "Run": {
        "up": up,
        "reload": reload,
        "down": down,
        "backup": backup,
        "copy": copy,
        "doctor": doctor,
        "submit": submit,
        "serve": serve,
    },
    "Inspect": {
        "status": status,
        "top": top,
        "list": list_transactions,
        "show": show,
        "watch": watch,
        "acts": acts,
        "query": query,
        "audit": audit,
        "metrics": metrics,
        "console": console,
    },
    "Operate": {
        "retry": retry,
        "cancel": cancel,
        "resolve": resolve,
        "pause": pause,
        "resume": resume,
    },
    "Test": {"test": prove},
}
