"""Measure what a fault did to the orders, as their callers saw it."""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import accumulate
from math import inf
from operator import attrgetter
from typing import Final, NamedTuple

from raytx.loadgen.clients.ended_orders import EndedOrder
from raytx.loadgen.timeline.schedule import ScheduledFault
from raytx.loadgen.workloads.workload import Answer
from raytx.rpc.transport import shard_actor
from raytx.wire.ids import partition_of_key
from raytx.wire.timed_faults import FaultKind

# Before the first fault, this share of the orders met no more than the usual number in flight.
USUAL_SHARE: Final = 0.95
# A shorter time before the first fault does not show what is usual.
CALM_S_MIN: Final = 2.0
# An actor confirms its kill, and may then go on serving for this long.
DYING_S: Final = 0.05
_ENDED: Final = attrgetter("ended_s")


class Recovery(NamedTuple):
    """The times count from the end of the fault, and are None if that moment never came.

    The codes are those of the orders that ended between the fault's beginning and the end of the
    backlog. `is_hung` says that callers were waiting after the fault, and none got an outcome.
    """

    first_commit_s: float | None
    backlog_gone_s: float | None
    aborted_by_code: Counter[str]
    rejected_by_code: Counter[str]
    is_hung: bool


class Recoveries:
    """The orders of a run, indexed once for all of its faults. `calm_s` is when the first began."""

    def __init__(self, orders: Sequence[EndedOrder], calm_s: float, shards: int) -> None:
        self._shards = [shard_actor(index) for index in range(shards)]
        by_end = sorted(orders, key=_ENDED)
        self._ends_s = [order.ended_s for order in by_end]
        self._by_answer = defaultdict[Answer, list[EndedOrder]](list)
        self._ends_by_code_s = defaultdict[tuple[Answer, str], list[float]](list)
        for order in by_end:
            self._by_answer[order.answer].append(order)
            self._ends_by_code_s[order.answer, order.code].append(order.ended_s)
        by_begin = sorted(orders, key=attrgetter("began_s"))
        self._begins_s = [order.began_s for order in by_begin]
        # For each order, the time by which it and all earlier orders had their outcomes.
        self._cleared_s = list(accumulate(map(_answered_s, by_begin), max))
        self._usual_in_flight = self._usual_level(calm_s)
        self._usual_at_s = [at_s for at_s in self._ends_s if self._is_usual(at_s)]

    def after(self, fault: ScheduledFault, replaced_s: float = inf) -> Recovery:
        """Measure the recovery from a fault that has the times at which it really struck.

        `replaced_s` is when the successor of a killed actor began to serve, if that is known.
        """
        commit_s = self._first_s(Answer.COMMITTED, fault, replaced_s)
        serving_s = fault.end_s if commit_s is None else commit_s
        # The backlog grows until the successor of a killed actor serves.
        back_s = serving_s if fault.kind is FaultKind.KILL else fault.end_s
        gone_s = self._backlog_gone_s(back_s, serving_s)
        is_silent = commit_s is None and self._first_s(Answer.ABORTED, fault, replaced_s) is None
        return Recovery(
            None if commit_s is None else commit_s - fault.end_s,
            None if gone_s == inf else gone_s - fault.end_s,
            self._codes(Answer.ABORTED, fault.begin_s, gone_s),
            self._codes(Answer.REJECTED, fault.begin_s, gone_s),
            is_hung=is_silent and self._first_s(Answer.UNKNOWN, fault, fault.end_s) is not None,
        )

    def _first_s(self, answer: Answer, fault: ScheduledFault, replaced_s: float) -> float | None:
        """Return when the first order that needed the actor after its fault had this answer."""
        orders = self._by_answer[answer]
        for index in range(bisect_left(orders, fault.end_s, key=_ENDED), len(orders)):
            order = orders[index]
            # The outcome of an earlier order may have been on its way when the actor was killed.
            is_earlier = order.began_s < fault.end_s + DYING_S and order.ended_s < replaced_s
            proves_nothing = is_earlier and fault.kind is FaultKind.KILL
            if not proves_nothing and self._needs(order, fault.actor):
                return order.ended_s
        return None

    def _needs(self, order: EndedOrder, actor: str) -> bool:
        shards = self._shards
        return actor not in shards or actor == shards[partition_of_key(order.key) % len(shards)]

    def _codes(self, answer: Answer, begin_s: float, end_s: float) -> Counter[str]:
        counts = {
            code: bisect_right(ends_s, end_s) - bisect_left(ends_s, begin_s)
            for (its_answer, code), ends_s in self._ends_by_code_s.items()
            if its_answer is answer
        }
        return Counter({code: count for code, count in counts.items() if count})

    def _backlog_gone_s(self, back_s: float, earliest_s: float) -> float:
        """Return when the orders from before `back_s` had ended, and no queue was left."""
        waiting = bisect_right(self._begins_s, back_s)
        gone_s = max(earliest_s, self._cleared_s[waiting - 1]) if waiting else earliest_s
        if self._is_usual(gone_s):
            return gone_s
        return self._usual_at_s[bisect_left(self._usual_at_s, gone_s)]

    def _usual_level(self, calm_s: float) -> float:
        calm = self._begins_s[: bisect_left(self._begins_s, calm_s)]
        if calm_s < CALM_S_MIN or not calm:
            return inf
        return sorted(map(self._in_flight, calm))[int(USUAL_SHARE * len(calm))]

    def _is_usual(self, at_s: float) -> bool:
        return self._in_flight(at_s) <= self._usual_in_flight

    def _in_flight(self, at_s: float) -> int:
        return bisect_right(self._begins_s, at_s) - bisect_right(self._ends_s, at_s)


def _answered_s(order: EndedOrder) -> float:
    return inf if order.answer is Answer.UNKNOWN else order.ended_s
