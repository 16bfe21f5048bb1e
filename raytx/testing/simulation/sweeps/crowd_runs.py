"""Plans the runs with several orders, in which an app's own checks can find wrong amounts.

A wrong amount often needs a certain example, an earlier order, or two orders at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from raytx.app_code.user_code import tracebacks_collected
from raytx.definitions.definition import newest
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
from raytx.testing.simulation.sweeps.crowds import (
    Before,
    Crowd,
    Earlier,
    Order,
    at_once,
    in_a_row,
    only,
    orders_of,
)
from raytx.testing.simulation.workload import Workload

CROWDS: Final = "several orders"
VARIED_CROWDS: Final = "paths among other orders"
# The number of examples in the more expensive runs.
_FEW: Final = 4
_SHRINK_RUNS_MAX: Final = 40
# Gets the flows that must come first, and returns further crowds; see `rival_crowds`.
FindRivals = Callable[[Before], Sequence[Crowd]]


def flows_needed_first(workload: Workload, initial: InitialState) -> Before:
    """Find the flows whose examples must come first, as a purchase must before its refund."""
    # On real databases, both the check for races and the sweep ask, and the runs are slow.
    known: dict[object, Before] = getattr(initial.database_model, "surveys", {})
    key = "flows_needed_first", workload.flow.name
    if key not in known:
        # An order in the wrong place may raise, which says nothing about the app.
        with tracebacks_collected():
            known[key] = _search_flows_first(workload, initial)
    return known[key]


def _search_flows_first(workload: Workload, initial: InitialState) -> Before:
    def commits_after(flows: Before) -> bool:
        result = run_trial(workload, initial, Trial(case=Case(before=flows)))
        checkpoint()
        return result.outcome == "COMMITTED"

    flows = flows_with_examples(workload)
    earlier = tuple(flows[: flows.index(workload.flow.name)])
    others = [(name,) for name in flows if name != workload.flow.name]
    if not others or commits_after(()):
        return ()
    candidates = [
        tuple(Earlier(name, is_recent) for name in names)
        # A timer that has run out may prevent the later order, as an expiry prevents a capture.
        for is_recent in (False, True)
        for names in dict.fromkeys([*others, earlier])
        if names
    ]
    return next(filter(commits_after, candidates), ())


def first_crowds(workload: Workload, before: Before, rivals: FindRivals) -> Iterator[Case]:
    """Yield the runs that find most mistakes, and therefore always happen, each after the last."""
    every = examples(workload.flow.name, EXAMPLES)
    yield Case(crowd=prelude(before, EXAMPLES) + in_a_row(every))
    yield Case(crowd=prelude(before, EXAMPLES) + at_once(every))
    yield from (Case(crowd=crowd) for crowd in rivals(before))
    yield Case(crowd=prelude(before, _FEW) + in_a_row(_twice(every[:_FEW])))


def further_crowds(workload: Workload, before: Before) -> Iterator[Case]:
    """Yield a run with each example twice at once, and two runs with each other flow."""
    flow = workload.flow.name
    yield Case(crowd=prelude(before, EXAMPLES) + at_once(_twice(examples(flow, EXAMPLES))))
    taken = {flow, *(one.flow for one in before)}
    others = [name for name in flows_with_examples(workload) if name not in taken]
    for other in others:
        mixed = [Order(name, number) for number in range(_FEW) for name in (other, flow)]
        yield Case(crowd=prelude(before, _FEW) + in_a_row(mixed))
        yield Case(crowd=prelude(before, _FEW) + at_once(mixed))


def varied_crowds(workload: Workload, paths: Sequence[Case]) -> Iterator[Case]:
    """Repeat each refusal, cancel and event among orders that go well, and for other examples."""
    every = examples(workload.flow.name, EXAMPLES)
    for parity in (0, 1):
        orders = [one._replace(is_varied=one.example % 2 == parity) for one in every]
        for path in paths:
            if not path.focus and (path.refused or path.deliveries or path.cancelled):
                crowd = prelude(path.before, EXAMPLES) + at_once(orders)
                yield replace(path, example=0, rival=False, before=(), crowd=crowd)


def examples(flow: str, count: int) -> list[Order]:
    return [Order(flow, number) for number in range(count)]


def prelude(before: Before, count: int) -> Crowd:
    return in_a_row(one.order(number) for one in before for number in range(count))


def flows_with_examples(workload: Workload) -> list[str]:
    return [name for name, flow in newest(workload.app.flows).items() if flow.example is not None]


def shortest(flow: str, failed: TrialResult, run: Callable[[Trial], TrialResult]) -> TrialResult:
    """Leave out as many orders as possible, and let them overlap only if the violation needs it."""
    if failed.trial.case.crowd is not None:
        return _without_overlap(_with_fewest_orders(failed, run), run)
    if not failed.trial.case.rival:
        return failed
    case = replace(failed.trial.case, rival=False)
    alone = run(replace(failed.trial, case=case))
    checkpoint()
    if _guarantee_of(alone) == _guarantee_of(failed):
        return alone
    is_varied = bool(case.refused or case.deliveries or case.cancelled)
    first = Order(flow, case.example, is_varied=is_varied)
    # Refusals apply to the rival too, unlike the cancel and the events.
    rival = Order(flow, case.example + 1, is_varied=bool(case.refused))
    earlier = in_a_row(one.order(later.example) for one in case.before for later in (first, rival))
    crowd = earlier + at_once([first, rival])
    return _without_overlap(failed, run, replace(case, example=0, before=(), crowd=crowd))


def _with_fewest_orders(failed: TrialResult, run: Callable[[Trial], TrialResult]) -> TrialResult:
    case = failed.trial.case
    runs = 0

    def fails_with(crowd: Crowd) -> bool:
        nonlocal failed, runs
        runs += 1
        if runs > _SHRINK_RUNS_MAX:
            return False
        result = run(Trial(case=replace(case, crowd=crowd)))
        checkpoint()
        is_same = _guarantee_of(result) == _guarantee_of(failed)
        failed = result if is_same else failed
        return is_same

    if case.crowd is None or fails_with(()):
        return failed
    crowd = case.crowd
    size = len(orders_of(case.crowd)) // 2
    while size:
        # The last orders go first, since they cannot have caused an earlier mistake.
        orders = orders_of(crowd)
        for end in range(len(orders), 0, -size):
            dropped = orders[max(end - size, 0) : end]
            rest = only(crowd, [order for order in orders_of(crowd) if order not in dropped])
            if rest and fails_with(rest):
                crowd = rest
        size = min(size, len(orders_of(crowd))) // 2
    return failed


def _without_overlap(
    failed: TrialResult, run: Callable[[Trial], TrialResult], case: Case | None = None
) -> TrialResult:
    """Try the orders in a row: as they were submitted, as they were decided, and backwards."""
    case = case or failed.trial.case
    crowd = case.crowd or ()
    if all(len(wave) == 1 for wave in crowd):
        return failed
    positions = {key: position for position, key in enumerate(failed.decisions)}

    def position_of(order: Order) -> int:
        return positions.get(order.key, len(positions))

    decided = tuple(tuple(sorted(wave, key=position_of)) for wave in crowd)
    for waves in dict.fromkeys([crowd, decided, tuple(wave[::-1] for wave in crowd)]):
        result = run(Trial(case=replace(case, crowd=in_a_row(orders_of(waves)))))
        checkpoint()
        if result.violation:
            return result
    return failed


def _twice(orders: Sequence[Order]) -> list[Order]:
    return [one for order in orders for one in (order, order._replace(is_repeat=True))]


def _guarantee_of(result: TrialResult) -> Guarantee | None:
    return Guarantee(result.violation[0]) if result.violation else None
