"""`raytx backup`: copy a data directory while the deployment runs, or while it is stopped."""

from __future__ import annotations

import signal
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer
from rich.text import Text

from raytx.orchestrator.cli import output
from raytx.orchestrator.cli.options import DATA_DEFAULT, Data, Json, existing, import_app
from raytx.orchestrator.cli.output import print_note, print_result, report_errors
from raytx.orchestrator.errors import DefiniteError
from raytx.orchestrator.telemetry.event_log import iso

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raytx.orchestrator.admin.backup import Backup
    from raytx.orchestrator.storage.place import Place


def backup(
    to: Annotated[Path, typer.Argument(metavar="TO", help="The backup: a new or empty directory.")],
    *,
    data: Data = DATA_DEFAULT,
    as_json: Json = False,
) -> None:
    """Copy the data as it is at one moment into a directory, with the deployment up or down.

    Transactions continue meanwhile. `raytx up --data TO` starts a deployment on the copy.
    The tables of a SqlService are not copied.

    Example: raytx backup /backups/orders-monday --data orders
    """
    from raytx.orchestrator.admin.backup import back_up  # noqa: PLC0415
    from raytx.orchestrator.admin.new_directory import unfinished_backups  # noqa: PLC0415

    with report_errors(as_json=as_json):
        place = existing(data)
        to = to.expanduser().resolve()
        for path in unfinished_backups(to.parent):
            print_note(f"{path} is the rest of a backup that was killed: delete it")
        left_out = _left_out(place)
        with interrupted_by_sigterm(), output.progress_bar() as progress:
            made = back_up(
                place,
                to,
                lambda name, done, total: progress(f"{name}, MiB", done >> 20, total >> 20),
                left_out,
            )
        print_result(
            {"backup": str(to), **msgspec.to_builtins(made)}, _text(made, to), as_json=as_json
        )


def _left_out(place: Place) -> list[str]:
    from raytx.orchestrator.admin.copy import own_tables_of  # noqa: PLC0415

    try:
        return own_tables_of(import_app(place, None, "")) if place.is_shared else []
    except DefiniteError:
        # A backup must work on a machine without the app's packages
        return ["the tables of any SqlService (the app cannot be imported)"]


def _text(made: Backup, to: Path) -> Text:
    size = f"{made.bytes / (1 << 20):,.1f} MiB"
    still_open = f", {made.open:,} of them open" if made.open else ""
    return Text(
        f"backup of {made.source} at {iso(made.taken_ms)}: {to}\n"
        f"{made.transactions:,} transactions{still_open}; {size} in {made.seconds} s"
        + "".join(
            f"\nleft out: {one}; to restore them with their ledger, back up the whole database"
            for one in made.left_out
        )
    )


@contextmanager
def interrupted_by_sigterm() -> Iterator[None]:
    """Let SIGTERM interrupt like Ctrl-C, so that nothing is left of a backup or a copy."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
