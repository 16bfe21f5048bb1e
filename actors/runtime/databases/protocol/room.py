"""Decides how many lanes a service may use on a server with few connections; no I/O or clock.

PostgreSQL says how many connections are free, so the lanes leave a reserve. MySQL only refuses the
login that is one too many, and a pooler leaves it unanswered. After such a *shortage*, the lanes
give the reserve back, and later try to grow again.
"""

import math
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raytx.actors.runtime.databases.protocol.jobs import ServerRoom, Vacancies

# The lanes leave this many connections to raytx's own data, its commands and its clients.
RESERVE: Final = 4
# The reserve never takes these lanes, because one flow may have both a transaction and a call.
LANES_MIN: Final = 2
# The limit stays down for this long. If the server's room is unknown, each survey then adds a lane.
SHORTAGE_MS: Final = 10_000
# Other programs can fill a pool too, so a busy service tests it this often.
PROBE_MS: Final = 10_000
# A survey has stalled if it takes this long, and this many times as long as the one before it.
STALL_MS: Final = 1_000
_STALL_FACTOR: Final = 3


class LaneUse(NamedTuple):
    """The state of a service's connections.

    Attributes:
        connected: how many lanes for steps have a connection.
        shortages: rises if there was no room for a connection that no `Begin` has asked for.
        refusal: why the latest login has failed, unless that was for lack of room.
    """

    connected: int = 0
    shortages: int = 0
    refusal: str = ""


class Allowance(NamedTuple):
    """What a service may do with its connections.

    Attributes:
        lanes: how many flows may run, and so how many connections their lanes may keep.
        is_tight: whether other services might take all connections before this one needs any.
        is_full: whether queries must share the connections that they have.
        is_pooled: whether a login that takes long is probably queued in a pooler.
        probes: rises whenever a login should test whether the pool has any room left.
        resumes: rises whenever a pooler answers again after a stall.
    """

    lanes: int
    is_tight: bool = False
    is_full: bool = False
    is_pooled: bool = False
    probes: int = 0
    resumes: int = 0


class LaneRoom:
    """Keeps the `allowance` up to date.

    Attributes:
        is_chosen: whether the app has set `connections_max`, which then counts for more than the
            reserve until a login finds no room.
        look: returns the present state of the connections.
    """

    def __init__(self, lanes_max: int) -> None:
        self.is_chosen = False
        self.look: Callable[[], LaneUse] = LaneUse
        self.allowance = Allowance(lanes_max)
        self.lanes_max = lanes_max
        self._limit = lanes_max
        # How many lanes had a connection when the present shortage began.
        self._capacity = 0
        self._short_until_ms = 0
        self._shortages = 0
        self._connected_before_survey = 0
        self._shortages_before_survey = 0
        self._survey_began_ms = 0
        self._survey_took_ms = 0
        self._probed_lanes = 0
        self._probed_ms = 0
        self._has_vacancy = True
        self._has_connected = False

    def is_starved(self, now_ms: int) -> bool:
        """Whether no lane has a connection, and there is no room for one."""
        use = self.look()
        self._has_connected |= use.connected > 0
        if use.connected or use.refusal:
            return False
        # Behind a pooler, the first lane logs in at once, and may be left waiting.
        is_queued = self.allowance.is_pooled and not self._has_connected
        return is_queued or self._is_short(now_ms) or not self._has_vacancy

    def begin_survey(self, now_ms: int) -> None:
        self._survey_began_ms = now_ms
        self._connected_before_survey = self.look().connected
        self._shortages_before_survey = self.look().shortages

    def note_survey(self, server: ServerRoom, now_ms: int) -> None:
        stall_ms = max(_STALL_FACTOR * self._survey_took_ms, STALL_MS)
        self._survey_took_ms = now_ms - self._survey_began_ms
        if server.is_pooled and self._survey_took_ms >= stall_ms:
            # A pooler that is paused, or has lost its server, queues logins although it has room.
            self.note_outage()
            self.allowance = self.allowance._replace(resumes=self.allowance.resumes + 1)
        self.notice_shortages(now_ms)
        use = self.look()
        self._has_vacancy = all(one.free > 0 for one in server.vacancies)
        # A lane that has connected during the survey may be missing from the server's count.
        counted = min(self._connected_before_survey, use.connected)
        if server.vacancies:
            self._limit = self._fitted(server.vacancies, counted, now_ms)
        elif self._is_short(now_ms):
            self._limit = max(self._limit, 1)
        else:
            self._limit = min(self._limit + 1, self.lanes_max)
        # A server's message may be in a language in which raytx cannot recognise its limit.
        is_locked_out = bool(use.refusal) and self._has_vacancy
        share = _share_of(server.vacancies) if server.vacancies else self.lanes_max
        is_full = self._is_short(now_ms) or (share <= 0 and not self.is_chosen)
        self.allowance = Allowance(
            lanes=use.connected if is_locked_out and use.connected else self._limit,
            is_tight=server.is_pooled or share < self.lanes_max,
            is_full=is_full and not is_locked_out,
            is_pooled=server.is_pooled,
            probes=self.allowance.probes,
            resumes=self.allowance.resumes,
        )
        if server.is_pooled:
            self._probe_if_due(use.connected, now_ms)

    def note_outage(self) -> None:
        """Start afresh, because a server that is down or starting refuses every login."""
        self._limit = self.lanes_max
        self._short_until_ms = 0
        self._shortages = self.look().shortages
        self.allowance = self.allowance._replace(lanes=self.lanes_max, is_full=False)

    def note_shortage(self, running: int, now_ms: int) -> None:
        """A login has found no room, while this many other lanes were in use."""
        held = max(running, self.look().connected)
        # The logins of one burst fail one by one, and must give the reserve back only once.
        self._capacity = max(self._capacity - 1, held) if self._is_short(now_ms) else held
        wanted = max(self._capacity - RESERVE, self._capacity // 2, LANES_MIN)
        self._limit = min(self._limit, wanted, held)
        self._short_until_ms = now_ms + SHORTAGE_MS
        self.allowance = self.allowance._replace(lanes=self._limit, is_full=True)

    def note_refusal(self, running: int) -> None:
        """A login has failed for another reason, so every working connection is worth keeping."""
        held = max(running, self.look().connected, 1)
        self.allowance = self.allowance._replace(lanes=min(held, self.allowance.lanes))

    def has_survey_lacked_room(self) -> bool:
        return self.look().shortages != self._shortages_before_survey

    def notice_shortages(self, now_ms: int) -> None:
        use = self.look()
        if use.shortages != self._shortages:
            self._shortages = use.shortages
            # The lanes may just have closed their idle connections, and will need one again.
            self.note_shortage(1, now_ms)

    def _is_short(self, now_ms: int) -> bool:
        return now_ms < self._short_until_ms

    def _fitted(self, vacancies: Sequence[Vacancies], connected: int, now_ms: int) -> int:
        if self.is_chosen and not self._is_short(now_ms):
            return self.lanes_max
        free = min(one.free for one in vacancies)
        if self.is_chosen and connected >= self._limit and connected + free < self.lanes_max:
            # Growing again would only fill the server again.
            self._short_until_ms = now_ms + SHORTAGE_MS
        return min(max(connected + _share_of(vacancies), LANES_MIN), self.lanes_max)

    def _probe_if_due(self, connected: int, now_ms: int) -> None:
        """Lanes can fill a pool exactly. None of their own logins would then reveal that."""
        has_grown = connected > self._probed_lanes
        self._probed_lanes = connected
        if self.is_chosen or connected <= LANES_MIN or self._is_short(now_ms):
            return
        if has_grown or now_ms - self._probed_ms >= PROBE_MS:
            self._probed_ms = now_ms
            self.allowance = self.allowance._replace(probes=self.allowance.probes + 1)


def _share_of(vacancies: Sequence[Vacancies]) -> int:
    """Return how many more connections each running service may open, or must close."""
    shares = []
    for free, services in vacancies:
        share = (free - RESERVE) / max(services, 1)
        # Rounding up lets a busy service use what the idle ones leave, but must leave some reserve.
        shares.append(math.ceil(share) if free >= RESERVE // 2 else math.floor(share))
    return min(shares)
