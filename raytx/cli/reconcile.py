"""`raytx reconcile`: what to compare with each provider after a failover or restore."""

from collections.abc import Iterator

import msgspec
from rich.console import Group, RenderableType
from rich.text import Text

from raytx.cli.options import DATA_DEFAULT, Data, Json, app_path
from raytx.cli.output import complete_commands, make_table, print_note, print_result
from raytx.orchestrator.admin.deployed import existing, import_app
from raytx.orchestrator.admin.number_text import plural
from raytx.orchestrator.admin.reconcile import ParkedWork, Reconciliation, reconciliation
from raytx.orchestrator.errors import DefiniteError
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.telemetry.event_log import iso
from raytx.orchestrator.values.redaction import redact

_UNKNOWN = "an unknown service"
_ADVICE = """\
1. Get each provider's records for the lost window, and compare them first.
2. For parked work that the provider has served, run `raytx cancel ID` and enter its other effects
   by hand. For a single step, run `raytx resolve ID STEP --reason TEXT`.
3. For parked work that it has not served, run `raytx retry ID`.
4. Look up the provider's other requests with `raytx list --key KEY`. Submit a missing key only
   after its payment was refunded, because it runs under a new id."""


def reconcile(*, data: Data = DATA_DEFAULT, as_json: Json = False) -> None:
    """List what to compare with each provider after a restore or a failover.

    The list has the period whose commits are lost, and the work that is parked with E_FAILOVER
    because it may have run in that period. Nothing is changed.

    Example: raytx reconcile --data orders
    """
    place = existing(data)
    found = reconciliation(place, _app_of(place))
    running = place.running()
    if running is None or running.all_settings.get("paused"):
        print_note("more work may be parked once the deployment runs: repeat this command then")
    result = {
        "losses": [one._asdict() for one in found.losses],
        "services": found.services,
        "parked": [_plain(one) for one in found.parked],
    }
    print_result(result, Group(*_text(found)), as_json=as_json)


def _app_of(place: Place) -> App | None:
    try:
        return import_app(place, app_path(place, None, ""))
    except DefiniteError:
        print_note("the app cannot be imported here, so its providers are unknown")
        return None


def _plain(work: ParkedWork) -> dict[str, object]:
    ids = {"transaction": work.transaction, "provider_key": work.provider_key}
    return {**redact(msgspec.to_builtins(work)), **ids}


def _text(found: Reconciliation) -> Iterator[RenderableType]:
    if not found.losses and not found.parked:
        yield "nothing to compare: no restore or failover has lost commits"
        return
    for loss in found.losses:
        yield Text(f"lost window: {iso(loss.kept_ms)} to {iso(loss.at_ms)}")
    for service in (*found.services, _UNKNOWN):
        parked = [one for one in found.parked if service in (one.services or [_UNKNOWN])]
        if parked or service != _UNKNOWN:
            yield Text(f"\n{service}: {plural(len(parked), 'parked item')}")
        if parked:
            yield _table(parked)
    yield Text(f"\n{complete_commands(_ADVICE)}")


def _table(parked: list[ParkedWork]) -> RenderableType:
    table = make_table("transaction", "saga", "key", "step", "due", "provider's idempotency keys")
    for one in parked:
        keys = f"{one.provider_key}*" if one.provider_key else "unknown: search by time and key"
        cells = one.transaction, one.saga, redact(one.key), one.step, iso(one.due_ms), keys
        table.add_row(*map(Text, cells))
    return table
