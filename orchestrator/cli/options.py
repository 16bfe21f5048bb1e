"""Options that several commands share, and what the commands make of them."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Annotated, Any

import typer

from raytx.orchestrator.cli.output import Typed, print_note, report_errors
from raytx.orchestrator.deploy.code_copy import add_deployed_code
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.runtime.app import App, load_app
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.storage.postgres.url import find_url, has_password, is_url
from raytx.orchestrator.transaction_log.queries import STATES, TransactionQuery
from raytx.orchestrator.transaction_log.typed_times import parse_age, parse_time, utc_remark

DATA_DEFAULT = Path("raytx-data")
SECONDS_MAX = 86_400.0


def parse_data(text: str | Path) -> Path:
    """Read `--data`; a URL becomes its directory on this machine, which names the same place."""
    if not is_url(text):
        return Path(text)
    url = str(text)
    with report_errors(as_json="--json" in sys.argv):
        is_typed = url != os.environ.get("RAYTX_DATA") or any(url in word for word in sys.argv)
        if is_typed and has_password(url):
            raise DefiniteError(
                ErrorCode.INVALID_INPUT,
                "URL: other users can read a password on a command line: put the URL into "
                "RAYTX_DATA, or the password into PGPASSWORD or ~/.pgpass",
            )
        return place_at(url).path


def _note_data(context: typer.Context, data: Path) -> Path:
    source, url = context.get_parameter_source("data"), find_url(data)
    is_typed = source is not None and source.name == "COMMANDLINE"
    Typed.data = (url.text if url else data) if is_typed else None
    return data


Data = Annotated[
    Path,
    typer.Option(
        "--data",
        metavar="DIR",
        envvar="RAYTX_DATA",
        help="Data directory of the deployment, or its postgresql:// URL.",
        callback=_note_data,
        parser=parse_data,
    ),
]
AppPath = Annotated[
    str | None,
    typer.Option(
        "--app",
        metavar="MODULE:ATTRIBUTE",
        help="Where to import the app from; by default the app last deployed here.",
    ),
]
WorkingDir = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        exists=True,
        file_okay=False,
        resolve_path=True,
        help="Folder with the app's code, for a cluster whose nodes lack it (PostgreSQL only).",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON on stdout instead of text.")]
TransactionId = Annotated[
    str, typer.Argument(metavar="ID", help="Transaction id, its first digits, or a key.")
]

# The filters of every command that lists, follows or changes several transactions.
StateFilter = Annotated[
    str | None,
    typer.Option(
        "--state",
        help="preparing, committing, committed, aborting, aborted, or open (has not ended).",
    ),
]
SagaFilter = Annotated[str | None, typer.Option("--saga", help="Name of the saga.")]
CodeFilter = Annotated[
    str | None, typer.Option("--code", help="Code of the abort, or of a parked step.")
]
ServiceFilter = Annotated[
    str | None,
    typer.Option("--service", help="Service that caused the abort, or has a parked step."),
]
ParkedFilter = Annotated[
    bool | None,
    typer.Option("--parked/--no-parked", help="With or without a step that needs an operator."),
]
KeyFilter = Annotated[
    str | None,
    typer.Option(
        "--key", metavar="KEY", help="Business key (for example the order's id) or idempotency key."
    ),
]
SinceFilter = Annotated[
    str | None,
    typer.Option(
        "--since",
        metavar="TIME",
        help="Begun at or after this time or day (UTC, unless it has an offset), "
        "or at most this long ago: 90s, 15m, 2h, 1d.",
    ),
]
UntilFilter = Annotated[
    str | None,
    typer.Option(
        "--until", metavar="TIME", help="Begun at or before this time, or by the end of this day."
    ),
]
OlderFilter = Annotated[
    str | None,
    typer.Option("--older-than", metavar="AGE", help="Begun longer ago than 90s, 15m, 2h, 1d."),
]


def existing(data: Path) -> Place:
    """Return the data directory of a deployment that runs or ran.

    Raises:
        DefiniteError: E_DATA_DIR: no deployment ever ran there.
    """
    place = place_at(data)
    if not place.exists():
        raise DefiniteError(
            ErrorCode.DATA_DIR,
            f"{place.data}: no deployment ever ran there; name its data directory with --data",
        )
    return place


def cluster_folder(working_dir: Path | None, *, on_cluster: bool) -> str:
    """Return `--working-dir` as text, "" without one.

    Raises:
        DefiniteError: E_INVALID_INPUT: the deployment has no use for it.
    """
    if working_dir and not on_cluster:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            "--working-dir: only a deployment with --address and a postgresql:// URL takes it; "
            "leave it out, and start the deployment in that folder",
        )
    return str(working_dir or "")


def app_path(place: Place, chosen: str | None, default: str) -> str:
    """Return the import path of the app: the chosen, else the last deployed, else the default."""
    record = None if chosen or not place.path.is_dir() else place.record()
    return chosen or (record.app if record else default)


def import_app(place: Place, chosen: str | None, default: str) -> App:
    """Import the app that `app_path` names, with the module search path of the deployment.

    Raises:
        DefiniteError: E_CONFIG, naming what cannot be imported.
    """
    record = place.record()
    if record is not None:
        sys.path.extend(entry for entry in record.app_path if entry not in sys.path)
    path = app_path(place, chosen, default)
    add_deployed_code(place, path)
    return load_app(path)


def build_query(
    *,
    since: str | None = None,
    until: str | None = None,
    older_than: str | None = None,
    state: str | None = None,
    **more: Any,
) -> TransactionQuery:
    """Build the query that the filter options describe.

    Prints a note on stderr where a time was read as UTC and may have been meant as local time.

    Args:
        since: as typed.
        until: as typed.
        older_than: as typed; not together with `until`.
        state: in any letter case.
        more: other fields of `TransactionQuery`.

    Raises:
        DefiniteError: E_INVALID_INPUT, naming the option.
    """
    if until is not None and older_than is not None:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            "--until and --older-than both set the latest begin: give one of them",
        )
    until_ms = parse_time("--until", until, last=True)
    if older_than is not None:
        until_ms = time.time_ns() // 1_000_000 - parse_age("--older-than", older_than)
    if state and state.lower() not in {*STATES, "open"}:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            f"--state must be one of {', '.join(STATES)}, open; got {state!r}",
        )
    print_note(utc_remark("--since", since) or utc_remark("--until", until))
    return TransactionQuery(
        state=state.lower() if state else None,
        since_ms=parse_time("--since", since),
        until_ms=until_ms,
        **more,
    )
