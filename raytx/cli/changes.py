"""`raytx changes`: prints the change feed as JSON Lines."""

import contextlib
import json
from typing import Annotated

import msgspec
import typer

from raytx.admin.deployed import app_or_outline, existing
from raytx.cli.options import DATA_DEFAULT, AppPath, Data, Json, option
from raytx.cli.output import print_plain
from raytx.client.changes import Changes, commit_of
from raytx.client.json_forms import json_commit
from raytx.deploy.connection.attachment import app_path_at
from raytx.values.json_styles import NO_STYLES
from raytx.values.redaction import REDACTED
from raytx.values.value_types import Secret

_ENCODER = msgspec.json.Encoder(
    enc_hook=lambda value: REDACTED if isinstance(value, Secret) else str(value)
)


def changes(
    *,
    data: Data = DATA_DEFAULT,
    after: Annotated[
        str | None,
        option(
            "POSITION", "Continue after this position of a change or an export, or after `now`."
        ),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Wait for new commits until Ctrl-C.")
    ] = False,
    app: AppPath = None,
    as_json: Json = False,  # noqa: ARG001 - it selects the format of errors
) -> None:
    """Print committed transactions in the log's order, as one JSON object per line.

    The deployment need not be running. Without --after, the oldest commit comes first.

    Example: raytx changes --follow --data orders
    """
    place = existing(data)
    feed = Changes(place, after, follow=follow)
    deployed = app_or_outline(place, app_path_at(place, app, ""))
    styles = record.json_styles if (record := place.record()) else NO_STYLES
    with contextlib.suppress(KeyboardInterrupt):
        for change in feed:
            encoded = _ENCODER.encode(json_commit(deployed, commit_of(change), styles))
            # Escape all non-ASCII characters, since some readers end a line at U+2028.
            print_plain(json.dumps(json.loads(encoded)))
