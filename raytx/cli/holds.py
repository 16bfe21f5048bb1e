"""`raytx holds`: which waiting flows hold which keys."""

from contextlib import closing
from dataclasses import asdict
from typing import Annotated

import typer

from raytx.actors.runtime.stored_state.store_reader import stored_holds
from raytx.admin.deployed import existing
from raytx.cli.options import DATA_DEFAULT, Data, Json
from raytx.cli.output import make_table, print_note, print_result
from raytx.deploy.databases.own_databases import deployed_databases
from raytx.errors import invalid_input
from raytx.values.redaction import redact


def holds(
    service: Annotated[str, typer.Argument(help="Name of a serializable service.")],
    prefix: Annotated[str, typer.Argument(help="Only keys that start with this text.")] = "",
    *,
    data: Data = DATA_DEFAULT,
    limit: Annotated[int, typer.Option(min=1, help="Maximum number of holds.")] = 50,
    as_json: Json = False,
) -> None:
    """List the keys of a service that waiting flows hold. The deployment need not be running.

    The amount is the most that the flow may remove from a quantity, or 1 for a key that it has
    written. A hold with the amount 0 only keeps others from overwriting the quantity.

    Example: raytx holds inventory stock/85123A
    """
    place = existing(data)
    record = place.record()
    if record is not None and service not in record.services:
        raise invalid_input(
            f"SERVICE: {service!r} is unknown: use one of {', '.join(record.services)}"
        )
    if service in deployed_databases(place):
        print_note(f"{service} is a DatabaseService, which has no holds: see `raytx status`")
    with closing(place.read_service(service)) as store:
        found = stored_holds(store).listed(prefix)
    if len(found) > limit:
        print_note(f"showing {limit:,} of {len(found):,}: give a longer prefix or a higher --limit")
    shown = found[:limit]
    rows = [(redact(hold.key), f"{hold.amount:,}", hold.transaction) for hold in shown]
    text = make_table("key", "amount", "transaction", rows=rows) if rows else "no matching holds"
    print_result(
        {"holds": [asdict(hold) for hold in shown], "total": len(found)}, text, as_json=as_json
    )
