"""`raytx copy`: move a stopped deployment from a directory into PostgreSQL, or back."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer
from rich.text import Text

from raytx.orchestrator.cli.backup import interrupted_by_sigterm
from raytx.orchestrator.cli.options import AppPath, Json, existing, import_app, parse_data
from raytx.orchestrator.cli.output import Typed, print_note, print_result, report_errors
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.engines import place_at

if TYPE_CHECKING:
    from raytx.orchestrator.admin.audit import AuditReport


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
    as_json: Json = False,
) -> None:
    """Copy a stopped deployment from a directory into PostgreSQL, or back.

    Both are audited and compared row by row. Open transactions continue when the copy starts.
    The tables of a SqlService are not copied.

    Example: raytx copy orders postgresql://shop@db/orders
    """
    from raytx.orchestrator.admin.copy import copy_deployment  # noqa: PLC0415

    with report_errors(as_json=as_json), interrupted_by_sigterm():
        place = existing(source)
        Typed.data = place.data
        if app is None and place.record() is None:
            raise DefiniteError(
                ErrorCode.CONFIG, f"--app: {place.data} names none, and the audit needs it"
            )
        made = copy_deployment(
            place,
            place_at(target),
            import_app(place, app, ""),
            print_note,
            tables_match=tables_match,
        )
        text = (
            f"from {made.source}: {_audited(made.before)}\n"
            f"to {made.target}: {_audited(made.after)}\n"
            + "".join(f"left out: {one}\n" for one in made.left_out)
            + "every row is the same; start only one of the two from now on"
        )
        print_result(msgspec.to_builtins(made), Text(text), as_json=as_json)


def _audited(report: AuditReport) -> str:
    count = sum(one.committed + one.aborted + one.open for one in report.by_saga.values())
    return f"audit ok, {count:,} transactions, {report.open:,} open"
