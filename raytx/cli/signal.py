"""`raytx signal`: send an event to a flow."""

from typing import Annotated

import typer

from raytx.admin.deployed import open_log
from raytx.admin.transactions.repeated_events import describe_repeat, earlier_event
from raytx.cli.operate import Who, default_operator
from raytx.cli.options import (
    DATA_DEFAULT,
    SECONDS_MAX,
    AnswerTimeout,
    Data,
    Json,
    TransactionId,
    open_client,
)
from raytx.cli.output import print_result
from raytx.client.conversions import refuse_booleans
from raytx.client.json_forms import event_models, exact_event
from raytx.storage.place import Place
from raytx.values.json_documents import parse_json
from raytx.wire.records import StoredTransaction


def signal(
    transaction: TransactionId,
    event: Annotated[str, typer.Argument(metavar="EVENT", help="Name of the event.")],
    body: Annotated[str, typer.Argument(metavar="BODY", help="The event, a JSON object.")] = "{}",
    *,
    data: Data = DATA_DEFAULT,
    item: Annotated[
        str, typer.Option(help="Distinguishes several events with the same name.")
    ] = "",
    wait: Annotated[
        float,
        typer.Option(min=0, max=SECONDS_MAX, help="Seconds to wait for a key to be submitted."),
    ] = 0,
    timeout: AnswerTimeout = 10.0,
    who: Who = None,
    as_json: Json = False,
) -> None:
    """Send an event to a flow, such as an approval.

    Only the first event with a given name and item counts. Sending the same event again succeeds,
    and is reported as a repeat. The command returns once the event is durable. Use `raytx watch ID`
    to see how the flow reacts.

    Example: raytx signal order-17 approval '{"approved": true}'
    """
    document = parse_json(body, "BODY")

    with open_client(data) as client:
        stored = _find(client.deployment.place, transaction)
        identity = stored.begun.transaction if stored else None
        models = event_models(client.deployment.app, event, stored)
        refuse_booleans(f"event {event}", models, document)
        accepted = client.signal(
            event,
            exact_event(event, models, document),
            key=None if identity else transaction,
            transaction=identity,
            item=item,
            wait_ms=round(wait * 1000),
            sender=who or default_operator(),
            timeout_s=timeout,
        ).answer()
    which = f"{event} for item {item!r}" if item else event
    text = f"transaction {accepted} has accepted the event {which}"
    plain: dict[str, object] = {"transaction": accepted, "event": event, "item": item}
    if stored and (first := earlier_event(stored, event, item)):
        text = f"the event {which} {describe_repeat(first)}; to send another, use a new --item"
        plain["is_repeat"] = True
    print_result(plain, text, as_json=as_json)


def _find(place: Place, text: str) -> StoredTransaction | None:
    """Return the transaction with an id or key, or None if the log has no match yet."""
    with open_log(place) as log:
        return log.stored(log.identify_for_action(text, "ID")) if log.named(text) else None
