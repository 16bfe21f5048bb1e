"""Lets two orders race for the last of something, such as the last lamp in stock.

A handler that checks a count without a lock, and then subtracts in SQL, is wrong only when the
count runs out. In a crowd, the orders rarely overlap at exactly that moment.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import permutations
from typing import Final, NamedTuple

from raytx.app_code.user_code import tracebacks_collected
from raytx.testing.budget import checkpoint
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.stores.storage import InitialState
from raytx.testing.simulation.sweeps.crash_sweep import (
    EXAMPLES,
    Case,
    Trial,
    TrialResult,
    run_trial,
)
from raytx.testing.simulation.sweeps.crowd_runs import examples, prelude
from raytx.testing.simulation.sweeps.crowds import Before, Crowd, Order, at_once, in_a_row
from raytx.testing.simulation.workload import Workload
from raytx.wire.records import Decision

# The repeats of this many different examples race even for a refusal that has had its race. After
# an earlier flow, each has an order of its own, so one stands for all.
_REPEATED_MAX: Final = 4
# The refused order's rival is sought among this many orders before it.
_RIVALS_MAX: Final = 4


class LastRace(NamedTuple):
    """A race that has ended otherwise than its orders do in a row.

    Attributes:
        result: the run. It has a violation only if an invariant or audit needs the overlap to fail.
        code: the refusal that the second order gets in a row.
    """

    result: TrialResult
    code: str


class LastOnes:
    """The races of one flow. `before` names the flows that must come first."""

    def __init__(self, workload: Workload, books: InitialState, before: Before) -> None:
        self._workload = workload
        self._books = books
        self._before = before
        # Whether the orders start other flows.
        self._has_timers = False
        # The step and code of each refusal that has had a race.
        self._raced: set[tuple[str, str]] = set()

    def wrong_races(self, in_order: TrialResult | None) -> Iterator[LastRace]:
        """`in_order` is the run of all examples in a row, if there has been one."""
        flow = self._workload.flow.name
        is_recent = self._leaves_timers_asleep()
        every = [order._replace(is_recent=is_recent) for order in examples(flow, EXAMPLES)]
        payloads = [self._workload.payload(order.example) for order in every]
        different = [every[payloads.index(payload)] for payload in dict.fromkeys(payloads)]
        for number, order in enumerate(different[:1] if self._before else different):
            first = in_a_row(one.order(order.example) for one in self._before)
            orders = [order, *(order._replace(is_repeat=True, copy=n) for n in range(EXAMPLES))]
            probe = self._run(Case(crowd=first + in_a_row(orders), ends_at_abort=True))
            known = set() if number < _REPEATED_MAX else set(self._raced)
            yield from self._races(first, orders, probe, known)
        # An example that has an id commits only once, so different ones must use the stock up.
        if len(different) > 1:
            first = prelude(self._before, EXAMPLES)
            case = Case(crowd=first + in_a_row(every))
            if in_order is None or in_order.trial.case.is_before_timers != case.is_before_timers:
                in_order = self._run(case)
            yield from self._races(first, every, in_order, set())

    def _leaves_timers_asleep(self) -> bool:
        """If each order expired before the next one came, the stock would never run out."""
        order = Order(self._workload.flow.name, 0, is_recent=True)
        orders = [*(one.order(0) for one in self._before), order]
        alone = self._run(Case(crowd=in_a_row(orders)))
        self._has_timers = bool(alone.exercised.begun - {one.flow for one in orders})
        return self._has_timers and (not self._before or _has_committed(alone, order))

    def _races(
        self, first: Crowd, orders: Sequence[Order], probe: TrialResult, known: set[tuple[str, str]]
    ) -> Iterator[LastRace]:
        """Race the first order that gets each refusal after a commit, unless that is `known`."""
        winners: list[Order] = []
        for order in orders:
            # An order whose earlier flow has aborted is refused whatever its rivals do.
            if not _all_commit(probe, [one.order(order.example) for one in self._before]):
                continue
            if _has_committed(probe, order):
                winners.append(order)
            elif winners and (refusal := probe.decisions.get(order.key)):
                kind = refusal.step, refusal.code
                if kind not in known:
                    known.add(kind)
                    self._raced.add(kind)
                    yield from self._race(first, winners, order, refusal.code)

    def _race(
        self, first: Crowd, winners: Sequence[Order], order: Order, code: str
    ) -> Iterator[LastRace]:
        """Race a refused order against the order that was faster."""
        for rival in winners[::-1][:_RIVALS_MAX]:
            earlier = first + in_a_row(one for one in winners if one != rival)
            raced = self._run(Case(crowd=earlier + at_once([order, rival]), has_slow_commits=True))
            for result in self._views_of(raced):
                if self._needs_overlap(result):
                    yield LastRace(result, code)
            # Equal orders are equal rivals, and a commit shows that this was the right one.
            if rival.example == order.example or _has_committed(raced, order):
                return

    def _views_of(self, raced: TrialResult) -> Iterator[TrialResult]:
        """The expiry of both winners would put the stock right again, so also check before it."""
        yield raced
        case = raced.trial.case
        if self._has_timers and case.is_before_timers and _all_commit(raced, _rivals_of(case)):
            yield self._run(replace(case, ends_before_timers=True))

    def _needs_overlap(self, raced: TrialResult) -> bool:
        """Whether a race has gone wrong, and the same orders in a row do not."""
        case = raced.trial.case
        rivals = _rivals_of(case)
        earlier = (case.crowd or ())[:-1]
        crowds = (earlier + in_a_row(orders) for orders in permutations(rivals))
        serial = (self._run(replace(case, crowd=crowd)) for crowd in crowds)
        if raced.violation is None:
            is_news = _all_commit(raced, rivals) and not case.ends_before_timers
            return is_news and not any(_all_commit(one, rivals) for one in serial)
        # An invariant need not allow for so many repeats, or for flows that still sleep.
        is_of_app = raced.violation.guarantee == Guarantee.CONSERVED
        return is_of_app and not any(one.violation for one in serial)

    def _run(self, case: Case) -> TrialResult:
        # A handler may rightly raise if an order comes twice, for example on a unique key.
        with tracebacks_collected():
            trial = Trial(case=case)
            result = run_trial(self._workload, self._books, trial, checks=not case.ends_at_abort)
        checkpoint()
        return result


def _rivals_of(case: Case) -> Sequence[Order]:
    assert case.crowd
    return case.crowd[-1]


def _all_commit(result: TrialResult, orders: Sequence[Order]) -> bool:
    return all(_has_committed(result, order) for order in orders)


def _has_committed(result: TrialResult, order: Order) -> bool:
    decided = result.decisions.get(order.key)
    return decided is not None and decided.decision is Decision.COMMIT
