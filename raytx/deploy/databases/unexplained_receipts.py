"""Notices a restore from the receipts in the services' own databases, which were not restored.

A transaction's beginning and each of its wakes are durable before it runs a step. So if the log
lacks a transaction that has a receipt, or has it asleep, the log has lost commits.
"""

from collections.abc import Iterable
from contextlib import closing
from itertools import chain

from raytx.actors.runtime.databases.protocol.jobs import Receipt
from raytx.application.app import App
from raytx.deploy.databases.own_databases import ServiceDatabases
from raytx.orchestrator.transaction_log.lost_work import is_unstarted_backup, mark_as_restored
from raytx.storage.log_rows import load_stored
from raytx.storage.place import Place
from raytx.telemetry.event_log import log_event
from raytx.wire.ids import began_ms_of
from raytx.wire.receipt_names import CLOCK_SKEW_MS


def notice_restore(place: Place, app: App) -> None:
    """Make the run that is about to begin a start from a backup, if a receipt proves a loss."""
    if not app.databases or is_unstarted_backup(place):
        return
    # Read the receipts before the log, because a previous run may still be adding to both.
    with ServiceDatabases(place, app) as databases:
        receipts = databases.ask(lambda database: database.latest_receipts())
    if lost := _lost_transaction(place, chain(*receipts.values())):
        message = f"a service's database has committed {lost}, of which the log knows nothing"
        log_event("restore_noticed", level="WARNING", transaction=lost, message=message)
        mark_as_restored(place)


def _lost_transaction(place: Place, receipts: Iterable[Receipt]) -> str:
    """Return a transaction whose receipt neither the log nor a known loss explains, or ""."""
    known_ms = max((loss.at_ms + CLOCK_SKEW_MS for loss in place.losses()), default=0)
    committed = [receipt.transaction for receipt in receipts if receipt.sealed_ms > known_ms]
    if not committed:
        return ""
    with closing(place.read_log_of_any_release()) as log:
        found = {one.begun.transaction: one for one in load_stored(log, committed, brief=True)}
        watermark_ms = log.meta["watermark_ms"]
    for transaction in committed:
        stored = found.get(transaction)
        if stored is None and began_ms_of(transaction) >= watermark_ms:
            return transaction
        if stored is not None and stored.sleeper and stored.decided is None:
            return transaction
    return ""
