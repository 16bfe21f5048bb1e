"""`raytx changes`: prints the change feed as JSON Lines."""

import contextlib
import json
from typing import Annotated

import msgspec
import typer

from raytx.cli import succession
from raytx.cli.options import DATA_DEFAULT, AppPath, Data, Json, app_path, option
from raytx.cli.output import print_plain
from raytx.orchestrator.admin.deployed import app_or_outline, existing
from raytx.orchestrator.client.changes import Changes, commit_of, pages_of
from raytx.orchestrator.client.json_forms import json_commit
from raytx.orchestrator.values.json_styles import NO_STYLES
from raytx.orchestrator.values.redaction import REDACTED
from raytx.orchestrator.values.value_types import Secret

_ENCODER = msgspec.json.Encoder(
    enc_hook=lambda one: REDACTED if isinstance(one, Secret) else str(one)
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
    if (inherited := succession.inherited(str)) is not None:
        after = inherited or None
    feed, models = Changes(place, after, follow=follow), succession.ModelWatch(place)
    deployed = app_or_outline(place, app_path(place, app, ""))
    if succession.is_trial():
        return
    styles = record.json_styles if (record := place.record()) else NO_STYLES
    printed_to = feed.position
    with contextlib.suppress(KeyboardInterrupt):
        for page in pages_of(feed):
            if follow and models.should_restart():
                succession.pass_on(printed_to or "")
            for change in page:
                encoded = _ENCODER.encode(json_commit(deployed, commit_of(change), styles))
                # Escape all non-ASCII characters, since some readers end a line at U+2028.
                print_plain(json.dumps(json.loads(encoded)))
            printed_to = feed.position
