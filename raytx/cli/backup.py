"""`raytx backup` and `raytx copy`: copy the data of a deployment to another location."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import msgspec
import typer
from rich.text import Text

from raytx.admin.audit.auditor import AuditReport
from raytx.admin.data.backup import (
    OWN_DATABASE,
    Backup,
    back_up,
    copy_deployment,
    own_tables_of,
    unfinished_backups,
)
from raytx.admin.deployed import existing, import_app
from raytx.admin.number_text import plural, size
from raytx.cli import output
from raytx.cli.options import (
    DATA_DEFAULT,
    AppPath,
    Data,
    Json,
    app_to_run,
    parse_data,
    parse_directory,
)
from raytx.cli.output import Typed, print_note, print_result
from raytx.deploy.connection.attachment import app_path_at
from raytx.errors import DefiniteError, config_error
from raytx.storage.engines import place_at
from raytx.storage.place import Place
from raytx.telemetry.event_log import iso


def backup(
    text: Annotated[
        str, typer.Argument(metavar="TO", help="The backup: a new or empty directory.")
    ],
    *,
    data: Data = DATA_DEFAULT,
    as_json: Json = False,
) -> None:
    """Write a consistent copy of a running or stopped deployment to a directory.

    Transactions are not paused. `raytx up --data TO` starts a deployment on the copy.
    The tables of a SqlService or DatabaseService are not copied.

    Example: raytx backup /backups/orders-monday --data orders
    """
    place = existing(data)
    to = parse_directory(text, "TO").expanduser().resolve()
    for path in unfinished_backups(to.parent):
        print_note(f"{path} was left behind by an interrupted backup: delete it")
    left_out = _left_out(place)
    with interrupted_by_sigterm(), output.progress_bar() as progress:

        def report(name: str, done: int, total: int) -> None:
            progress(f"{name}, MiB", done >> 20, total >> 20)

        made = back_up(place, to, report, left_out)
    print_result({"backup": str(to), **msgspec.to_builtins(made)}, _text(made, to), as_json=as_json)


def _left_out(place: Place) -> list[str]:
    try:
        return (
            own_tables_of(import_app(place, app_path_at(place, None, "")))
            if place.is_shared
            else []
        )
    except DefiniteError:
        # A backup must work on a machine without the app's packages.
        return ["the tables of any SqlService (the app cannot be imported)"]


def _text(made: Backup, to: Path) -> Text:
    still_open = f", {made.open:,} of them open" if made.open else ""
    return Text(
        f"backup of {made.source} at {iso(made.taken_ms)}: {to}\n"
        f"{plural(made.transactions, 'transaction')}{still_open}; "
        f"{size(made.bytes)} in {made.seconds} s"
        + "".join(f"\nleft out: {omitted}; {_remedy_for(omitted)}" for omitted in made.left_out)
    )


def _remedy_for(left_out: str) -> str:
    if left_out.startswith(OWN_DATABASE):
        return "back it up separately (docs/how-to/operate-databases.md)"
    return "to restore them with their ledger, back up the whole database"


@contextmanager
def interrupted_by_sigterm() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, so that partial output is cleaned up."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def copy(
    source: Annotated[
        Path,
        typer.Argument(
            metavar="FROM", parser=parse_data, help="Data directory or postgresql:// URL."
        ),
    ],
    target: Annotated[
        Path,
        typer.Argument(
            metavar="TO", parser=parse_data, help="A new directory, or the URL of a new schema."
        ),
    ],
    *,
    app: AppPath = None,
    tables_match: Annotated[
        bool,
        typer.Option(
            "--tables-match",
            help="Confirm that TO's database has the SqlService tables as of FROM's last commit.",
        ),
    ] = False,
    move: Annotated[
        bool, typer.Option("--move", help="Retire FROM, so that it refuses to start again.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Copy a stopped deployment from a directory into PostgreSQL, or back.

    The source and the copy are audited, and compared row by row. Open transactions continue when a
    deployment starts on the copy. The tables of a SqlService or DatabaseService are not copied.

    Example: raytx copy --move orders postgresql://shop@db/orders
    """
    with interrupted_by_sigterm():
        place = existing(source)
        Typed.data = place.data
        if app is None and place.record() is None:
            raise config_error(f"--app: {place.data} does not name an app; the audit needs one")
        deployed = import_app(place, app_path_at(place, app_to_run(source, app), ""))
        made = copy_deployment(
            place, place_at(target), deployed, print_note, tables_match=tables_match, is_move=move
        )
        text = (
            f"from {made.source}: {_audited(made.before)}\n"
            f"to {made.target}: {_audited(made.after)}\n"
            + "".join(f"left out: {omitted}\n" for omitted in made.left_out)
            + "every row is the same; "
            + ("the source no longer starts" if move else "start only one of the two from now on")
        )
        print_result(msgspec.to_builtins(made), Text(text), as_json=as_json)


def _audited(report: AuditReport) -> str:
    count = sum(
        counts.committed + counts.aborted + counts.open for counts in report.by_saga.values()
    )
    return f"audit ok, {plural(count, 'transaction')}, {report.open:,} open"
