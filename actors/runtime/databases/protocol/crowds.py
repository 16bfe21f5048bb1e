"""Keeps the flows that wait for the same rows from taking all of a service's lanes.

A *crowd* is a group of such flows. While it is limited, it gets a quarter of the lanes, and its
youngest waiters give theirs to queued flows. There are two kinds:

- The flows that have waited for one *stuck* holder. They are limited for as long as it stays.
- The flows that have stood in a *line* for a row which changes hands slowly, and those with the
  same requests. Nobody knows which rows the other queued flows need. These are *strangers*, and the
  crowd is limited only while they are kept waiting, so it uses all lanes if there are none.

Giving way repeats a flow's SQL steps, whose generated ids may then replace a call to a provider. A
flow that has made such a call therefore keeps its lane.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from raytx.actors.runtime.databases.protocol.entries import SqlEntry, request_of
from raytx.shared_policy import services as rules
from raytx.wire.messages import A_ROW
from raytx.wire.step_names import StepKind

# A holder counts as stuck once it has been waited for this long.
STUCK_MS: Final = 250
# A crowd outlasts the moment in which all of its flows run again after a lock timeout.
FORGET_MS: Final = 1_000
# A crowd keeps one in this many lanes, and all crowds together leave as many to the other flows.
SHARE: Final = 4
# This many waiters keep a row busy, and any more are a line.
BUSY_WAITERS: Final = 2
# A row that changes hands faster than this serves a stranger soon enough.
HOLD_MS_MIN: Final = 16
# The lines give way once a stranger has been queued for this long.
QUEUED_MS_MAX: Final = 500


@dataclass(slots=True)
class _Crowd:
    """`first_ms` and `last_ms` are the first and the last time at which it filled its lanes."""

    first_ms: int
    last_ms: int = 0
    # When each transaction, and each request of one, was last seen.
    members: dict[object, int] = field(default_factory=dict)

    def has(self, entry: SqlEntry) -> bool:
        return entry.transaction in self.members or entry.request in self.members


class Crowds:
    """`lanes` is the number that the service may use at present."""

    def __init__(self, lanes: int) -> None:
        self.lanes = lanes
        self._by_holder: dict[str, _Crowd] = {}
        self._in_lines: _Crowd | None = None
        self._limited: list[_Crowd] = []

    def note(self, entry: SqlEntry, now_ms: int) -> None:
        if holder := _holder_of(entry):
            crowd = self._by_holder.setdefault(holder, _Crowd(now_ms))
            crowd.last_ms = now_ms
            crowd.members[entry.transaction] = now_ms
            work = entry.next_message
            if work and not _may_give_way(entry):
                # Others with this request could not give way either, so they must not get a lane.
                crowd.members[request_of(work.command)] = now_ms

    def surplus(self, entries: Collection[SqlEntry], now_ms: int) -> list[SqlEntry]:
        """Return the entries that must give their lanes to others."""
        waiters = _waiters_by_holder(entries)
        stuck = self._find_stuck(waiters, now_ms)
        self._limited = list(stuck.values())
        lines = [line for line in waiters.values() if len(line) > self._busy_waiters]
        self._follow_lines(lines, entries, now_ms)
        for_strangers = self._limit_lines(lines, entries, now_ms)
        if not any(entry.is_queued for entry in entries):
            return []
        return self._beyond_shares(waiters.get(holder, []) for holder in stuck) or for_strangers

    def ahead_of(self, entry: SqlEntry, running: Collection[SqlEntry]) -> list[SqlEntry]:
        """Return the running entries that have used up the share of an entry's crowd, or of all."""
        own = [crowd for crowd in self._limited if crowd.has(entry)]
        if not own:
            return []
        for crowd in own:
            ahead = list(filter(crowd.has, running))
            if len(ahead) >= self._share:
                return ahead
        ahead = [other for other in running if any(crowd.has(other) for crowd in self._limited)]
        return ahead if len(ahead) >= self._share_of_all else []

    @property
    def _share(self) -> int:
        return max(self.lanes // SHARE, 1)

    @property
    def _share_of_all(self) -> int:
        return max(self.lanes - self._share, 1)

    @property
    def _busy_waiters(self) -> int:
        """With few lanes, a line must still fit beside the row's holder."""
        return min(BUSY_WAITERS, max(self.lanes - 2, 0))

    def _find_stuck(self, waiters: dict[str, list[SqlEntry]], now_ms: int) -> dict[str, _Crowd]:
        for holder, crowd in list(self._by_holder.items()):
            if now_ms - crowd.last_ms >= FORGET_MS:
                del self._by_holder[holder]
        for line in waiters.values():
            for entry in line:
                self.note(entry, now_ms)
        return {
            holder: crowd
            for holder, crowd in self._by_holder.items()
            if crowd.last_ms - crowd.first_ms >= STUCK_MS
        }

    def _beyond_shares(self, groups: Iterable[list[SqlEntry]]) -> list[SqlEntry]:
        surplus = []
        kept = []
        for group in groups:
            kept += group[: self._share]
            surplus += group[self._share :]
        surplus += sorted(kept, key=_claim)[self._share_of_all :]
        return list(filter(_may_give_way, surplus))

    def _follow_lines(
        self, lines: Sequence[list[SqlEntry]], entries: Collection[SqlEntry], now_ms: int
    ) -> None:
        """Keep the crowd in lines up to date, from when they clog the lanes until soon after."""
        in_line = [entry for line in lines for entry in line]
        # Passing sorts the orders by row, which slows down a service whose lanes are not clogged.
        least_ms = min(self.lanes * HOLD_MS_MIN, STUCK_MS)
        is_slow = any(entry.has_waited(least_ms, now_ms) for entry in in_line)
        if is_slow and len(in_line) >= self._share_of_all:
            self._in_lines = self._in_lines or _Crowd(now_ms)
            self._in_lines.last_ms = now_ms
        crowd = self._in_lines
        if crowd is None or now_ms - crowd.last_ms >= 2 * FORGET_MS:
            self._in_lines = None
            return
        members = {key: ms for key, ms in crowd.members.items() if now_ms - ms < FORGET_MS}
        crowd.members = members
        for entry in in_line:
            members[entry.transaction] = now_ms
            members[_waiting_request(entry)] = now_ms
        for entry in filter(crowd.has, entries):
            members[entry.transaction] = now_ms

    def _limit_lines(
        self, lines: Sequence[list[SqlEntry]], entries: Collection[SqlEntry], now_ms: int
    ) -> list[SqlEntry]:
        """Limit the crowd in lines if strangers are kept waiting, and free a lane for each."""
        crowd = self._in_lines
        if crowd is None:
            return []
        queued = (entry for entry in entries if entry.is_queued and not entry.has_no_caller)
        strangers = [entry for entry in queued if not crowd.has(entry)]
        if not any(entry.has_waited(QUEUED_MS_MAX, now_ms) for entry in strangers):
            return []
        self._limited.append(crowd)
        held = sum(entry.lane is not None and crowd.has(entry) for entry in entries)
        wanted = min(max(held - self._share, 0), len(strangers))
        last = (entry for line in lines for entry in line[self._busy_waiters :])
        surplus = sorted(filter(_may_give_way, last), key=attrgetter("age"), reverse=True)[:wanted]
        if len(surplus) >= self._share:
            # The strangers need the same row, so the lanes would be clogged without this.
            crowd.last_ms = now_ms
        return surplus


def _waiters_by_holder(entries: Iterable[SqlEntry]) -> dict[str, list[SqlEntry]]:
    """In each list, the waiters with the best claim to their lanes come first."""
    found: dict[str, list[SqlEntry]] = {}
    for entry in sorted(filter(_holder_of, entries), key=_claim):
        found.setdefault(_holder_of(entry), []).append(entry)
    return found


def _claim(entry: SqlEntry) -> tuple[bool, tuple[int, str, str]]:
    return _may_give_way(entry), entry.age


def _may_give_way(entry: SqlEntry) -> bool:
    work = entry.next_message
    return work is None or rules.may_give_up_connection(work.command)


def _waiting_request(entry: SqlEntry) -> object:
    """Return the request by which to recognise the queued flows that will join an entry's line.

    The first request of a flow may be the same for every order, so the waiting one says more. But
    flows that cannot give way later must be held back while they queue with their first.
    """
    work = entry.next_message
    return request_of(work.command) if work and _may_give_way(entry) else entry.request


def _holder_of(entry: SqlEntry) -> str:
    """Name the holder of the row for which a step is waiting. A seal is never interrupted."""
    lock = entry.lock
    if lock is None or lock.key != A_ROW:
        return ""
    work = entry.next_message
    is_step = entry.call is not None or (
        work is not None and work.command.step_kind is not StepKind.SEAL
    )
    return lock.holder if is_step else ""
