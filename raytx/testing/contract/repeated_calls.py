"""Finds a loop that commits several compensating steps where the flow seems to mean one."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence

from raytx.orchestrator.app_code.coroutines import CallSite
from raytx.orchestrator.definitions.asked import FlowStep

_Place = tuple[CallSite, str, str]


class RepeatedCalls:
    """Compares the committing paths of one input.

    A loop over items makes all its calls when nothing fails, and a loop over alternatives makes
    only one. If another path commits several of those, an earlier alternative was left standing.
    """

    def __init__(self) -> None:
        self._single: set[_Place] = set()
        self._repeated: dict[_Place, None] = {}

    def add(self, steps: Sequence[FlowStep], commits: Collection[str], *, is_smooth: bool) -> None:
        """Note a path. It is smooth if no step has failed and no wait has timed out."""
        calls = [
            (step.name, (step.site, step.service, step.operation))
            for step in steps
            if not step.locking
        ]
        asked = Counter(place for _, place in calls)
        for place, count in Counter(place for name, place in calls if name in commits).items():
            if count > 1:
                self._repeated[place] = None
            elif is_smooth and asked[place] == 1:
                self._single.add(place)

    def notes(self) -> Iterator[str]:
        for site, service, operation in filter(self._single.__contains__, self._repeated):
            yield (
                f"for the same input, {service}.{operation} ({site}) commits once on one path and "
                "several times on another: if the later calls are meant to replace the first, put "
                "each in `async with tx.attempt():`, and raise an exception to undo it"
            )
