"""`raytx export`: writes the state of the services as JSON Lines."""

from pathlib import Path
from typing import Annotated

import msgspec
import typer
from rich.text import Text

from raytx.admin.data.backup import unfinished_backups
from raytx.admin.data.export import Export
from raytx.admin.data.export import export as run_export
from raytx.admin.deployed import existing, import_app
from raytx.admin.number_text import plural
from raytx.cli.backup import interrupted_by_sigterm
from raytx.cli.options import DATA_DEFAULT, AppPath, Data, Json, option, parse_directory
from raytx.cli.output import print_note, print_result, progress_bar
from raytx.deploy.connection.attachment import app_path_at


def export(
    context: typer.Context,
    text: Annotated[str, typer.Argument(metavar="OUT", help="A new or empty directory.")],
    *,
    data: Data = DATA_DEFAULT,
    service: Annotated[
        list[str] | None, option("NAME", "Export only this service; repeatable.")
    ] = None,
    reveal_secrets: Annotated[
        bool, typer.Option("--reveal-secrets", help="Write secrets instead of redacting them.")
    ] = False,
    app: AppPath = None,
    as_json: Json = False,
) -> None:
    """Write the state of each service to OUT/NAME.jsonl, all at one position of the log.

    The deployment need not be running, and transactions are not paused.

    Example: raytx export monday --data orders --service payment
    """
    place = existing(data)
    out = parse_directory(text, "OUT").expanduser().resolve()
    deployed = import_app(place, app_path_at(place, app, str(context.obj)))
    for path in unfinished_backups(out.parent):
        print_note(f"{path} was left behind by an interrupted export or backup: delete it")
    with interrupted_by_sigterm(), progress_bar() as progress:
        made = run_export(
            place,
            deployed,
            out,
            services=service or (),
            reveal_secrets=reveal_secrets,
            progress=progress,
        )
    print_result(
        {"export": str(out), **msgspec.to_builtins(made)}, _text(made, out), as_json=as_json
    )


def _text(made: Export, out: Path) -> Text:
    lines = [f"export of {made.source} at log position {made.position}: {out}"]
    for service in made.services.values():
        redacted = f", {plural(service.redacted, 'secret')} redacted" if service.redacted else ""
        lines.append(f"{service.file}: {plural(service.keys, 'key')}{redacted}")
    lines += [f"left out: {name}, because {why}" for name, why in made.left_out.items()]
    lines.append(f"later commits: raytx changes --after {made.changes_after}")
    return Text("\n".join(lines))
