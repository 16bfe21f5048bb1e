"""Count the retries of each service's steps during a run, from the metrics of the shards."""

from collections import Counter
from collections.abc import Sequence

from raytx.telemetry.metrics import MetricsWindow
from raytx.wire.statuses import ActorStatus


class StepRetries:
    """A shard's metrics end with its process, so this keeps the last reading of each process."""

    def __init__(self, before: Sequence[ActorStatus]) -> None:
        self._first = _by_process(before)
        self._last = dict(self._first)

    def read(self, statuses: Sequence[ActorStatus]) -> None:
        self._last |= _by_process(statuses)

    def by_service(self) -> Counter[str]:
        found = Counter[str]()
        for process, counts in self._last.items():
            found += counts - self._first.get(process, Counter())
        return found


def _by_process(statuses: Sequence[ActorStatus]) -> dict[tuple[str, int], Counter[str]]:
    found = {}
    for status in statuses:
        if status.figures:
            metrics = MetricsWindow.between((), [status]).shards
            counts = metrics.totals("retries", "service") + metrics.totals("timeouts", "service")
            found[status.name, status.figures["since_ms"]] = counts
    return found
