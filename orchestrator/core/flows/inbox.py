"""The events of one run of a flow, and which of them the flow has taken.

The run knows a prefix of the flow's events, in the log's order. The oldest matching event in that
prefix is therefore the oldest in the log, and the flow can take the event without sleeping. The
flow's next record lists such events. If the prefix has no match, the flow sleeps, and the log picks
the first match after the prefix; see `FlowRecords.awaited`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from raytx.orchestrator.wire.messages import FlowWait
from raytx.orchestrator.wire.records import Signalled, Staged

EventId = tuple[str, str]


class Inbox:
    """Hands out each event once.

    Attributes:
        taken: the name and item of every event that the flow has taken.
        unlogged: the events that were taken without sleeping, and that no stage lists yet.
    """

    def __init__(self, events: Sequence[Signalled], stages: Iterable[Staged]) -> None:
        self.taken: set[EventId] = set()
        self.unlogged: list[EventId] = []
        self._events: list[Signalled] = []
        self._by_id: dict[EventId, Signalled] = {}
        # The positions of the events of each name. Taken events are removed lazily.
        self._queues: dict[str, deque[int]] = {}
        # The events that the logged stages list, each with its stage's number.
        self._logged = deque((stage.number, event) for stage in stages for event in stage.taken)
        self.extend(events)

    @property
    def seen(self) -> int:
        return len(self._events)

    def extend(self, events: Sequence[Signalled]) -> None:
        """Learn a longer prefix of the flow's events."""
        for position in range(self.seen, len(events)):
            event = events[position]
            self._events.append(event)
            self._by_id[event.event, event.item] = event
            self._queues.setdefault(event.event, deque()).append(position)

    def logged_before(self, stage: int) -> Signalled | None:
        """Return the next event that the flow took before this stage, according to the log."""
        if not self._logged:
            return None
        taken_at, event_id = self._logged[0]
        return self._by_id[event_id] if taken_at <= stage else None

    def take_logged(self) -> Signalled:
        _, event_id = self._logged.popleft()
        return self._take(self._by_id[event_id])

    def take_oldest(self, names: Iterable[str]) -> Signalled | None:
        """Take the oldest known event with one of these names, if there is one."""
        event = self._oldest(names)
        if event is not None:
            self._take(event)
            self.unlogged.append((event.event, event.item))
        return event

    def take_awaited(self, wait: FlowWait) -> Signalled:
        """Take the event that has ended a logged wait."""
        event = self._oldest(wait.any_of) if wait.any_of else self._by_id[wait.event, wait.item]
        assert event is not None
        return self._take(event)

    def _oldest(self, names: Iterable[str]) -> Signalled | None:
        events = self._events
        firsts = []
        for name in names:
            queue = self._queues.get(name)
            while queue and (name, events[queue[0]].item) in self.taken:
                queue.popleft()
            if queue:
                firsts.append(queue[0])
        return events[min(firsts)] if firsts else None

    def _take(self, event: Signalled) -> Signalled:
        self.taken.add((event.event, event.item))
        return event
