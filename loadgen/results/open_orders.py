"""Explains from the log why orders of a run have not ended."""

from collections import Counter
from collections.abc import Iterator
from contextlib import closing

from raytx.admin.health.abort_kinds import AbortKind, abort_kind
from raytx.loadgen.clients.measurements import Tally
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.transaction_log.queries import (
    LIMIT_MAX,
    TransactionQuery,
    TransactionSummary,
)
from raytx.orchestrator.transaction_log.reader import LogReader


def explain_open_orders(place: Place, run: str, tally: Tally) -> list[str]:
    """Add the orders that bugs have parked to the tally, and return notes on sleeping orders."""
    sleeping: Counter[tuple[str, ...]] = Counter()
    for order in _open_orders(place, run):
        for step in order.parked_steps:
            if abort_kind(step.code, step.message) is AbortKind.BUG:
                tally.add_bug(step.code, step.message)
                break
        if order.wait is not None:
            sleeping[tuple(filter(None, order.wait.events))] += 1
    return [f"{count:,} orders still sleep {_until(events)}" for events, count in sleeping.items()]


def _until(events: tuple[str, ...]) -> str:
    if not events:
        return "on a timer: shorten the timer for this test, or raise --patience"
    return f"until the event {' or '.join(events)} arrives: send it with --event {events[0]}"


def _open_orders(place: Place, run: str) -> Iterator[TransactionSummary]:
    after = None
    with closing(LogReader(place.read_log())) as log:
        while page := log.find(TransactionQuery(state="open", limit=LIMIT_MAX, after=after)):
            yield from (order for order in page if order.key.startswith(run))
            after = page[-1].transaction
