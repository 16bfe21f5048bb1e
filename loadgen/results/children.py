"""Reports how the transactions that a run's orders have started, directly or not, have ended."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import closing

from raytx.admin.health.abort_kinds import AbortKind, abort_kind
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.transaction_log.queries import TransactionSummary
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.wire.messages import Parent
from raytx.orchestrator.wire.records import Begun


def describe_children(place: Place, run: str) -> list[str]:
    """Return a note for each flow of which the orders have started transactions."""
    endings = defaultdict[str, Counter[str]](Counter)
    bugs: dict[str, str] = {}
    for child in _descendants(place, run):
        endings[child.saga][_ending(child)] += 1
        cause = child.parked_steps[0] if child.parked_steps else child
        if abort_kind(cause.code, cause.message) is AbortKind.BUG:
            bugs.setdefault(child.saga, f"; {child.key} failed: {cause.message}")
    return [
        f"children in flow {flow}: "
        + ", ".join(f"{count:,} {ending}" for ending, count in sorted(counts.items()))
        + bugs.get(flow, "")
        for flow, counts in sorted(endings.items())
    ]


def _descendants(place: Place, run: str) -> Iterator[TransactionSummary]:
    family = set[str]()
    children = []
    with closing(LogReader(place.read_log())) as log:
        for begun in (one.record for one in log.records() if isinstance(one.record, Begun)):
            if isinstance(begun.origin, Parent) and begun.origin.transaction in family:
                family.add(begun.transaction)
                children.append(begun.transaction)
            elif begun.is_flow and begun.key.startswith(run):
                family.add(begun.transaction)
        yield from filter(None, map(log.lookup, children))


def _ending(child: TransactionSummary) -> str:
    if child.parked_steps:
        return f"parked ({child.parked_steps[0].code})"
    if child.decided_ms:
        return f"aborted ({child.code})" if child.code else "committed"
    return "still asleep" if child.sleeping else "still running"
