"""A second history of an app, which begins after its opening like that of the examples."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raytx.app_code.user_code import tracebacks_collected
from raytx.application.app import App
from raytx.definitions.definition import Definition
from raytx.definitions.flow import Flow
from raytx.testing.contract.clean_run import CleanRun, Ending
from raytx.testing.contract.flows import FlowCheck, Order
from raytx.testing.contract.harness import ContractHarness, Setup
from raytx.testing.contract.rival_orders import opened_again

if TYPE_CHECKING:
    from raytx.testing.contract.databases.lane_harness import LaneHarness

# The transactions of the branches are numbered from here, with this many numbers for each run.
_FIRST: Final = 0x1_000_000
_STEP: Final = 0x10_000


class Origin(NamedTuple):
    """What all branches have in common.

    Attributes:
        first: the run of the examples. Its harnesses get the branches' findings.
        opened: a copy of each of those harnesses after the opening.
        checks: the check of each flow. A branch adds those of the flows that it reaches first.
        numbers: yields the number of the first transaction of each further run.
        probes: the result of each probe so far, by the orders before it, followed by its own.
    """

    app: App
    setup: Setup
    first: CleanRun
    opened: Mapping[str, ContractHarness]
    databases: Mapping[str, LaneHarness]
    checks: dict[Flow, FlowCheck]
    numbers: Iterator[int]
    probes: dict[tuple[tuple[str, Order], ...], Probe]


class Visit(NamedTuple):
    """The checked orders of one flow in a branch, and each service's journal before the first."""

    run: CleanRun
    entries: Mapping[str, Sequence[Any]]


class Probe(NamedTuple):
    """How an order would end. `has_failed` means that a check of it would have a finding."""

    ending: Ending
    has_failed: bool


def origin_of(
    app: App, setup: Setup, first: CleanRun, databases: Mapping[str, LaneHarness]
) -> Origin:
    """Call this between the opening and the examples."""
    opened = {name: recorded.harness.copy() for name, recorded in first.recorded.items()}
    return Origin(app, setup, first, opened, databases, {}, count(_FIRST, _STEP), {})


@contextmanager
def new_branch(origin: Origin) -> Iterator[Branch]:
    app = origin.app
    if origin.setup.database is not None:
        origin.setup.database.restore()
    harnesses = {name: opened.copy() for name, opened in origin.opened.items()}
    with ExitStack() as stack:
        # The test commits nothing at a web service, so that one is as the opening has left it.
        databases = dict(origin.databases)
        own = [name for name in databases if name not in app.web_services]
        for name in own:
            opening = opened_again(app, name, origin.first, origin.databases[name])
            databases[name], *_ = stack.enter_context(opening)
            databases[name].verdicts = origin.databases[name].verdicts
        yield Branch(origin, harnesses, databases)
        for name in own:
            origin.databases[name].errors.add(databases[name].errors)


class Branch:
    """Runs orders, of which only the explored ones can have findings.

    The others prepare a state, or look for one. They may meet states that the app never has.

    Attributes:
        quiet: the run of those orders. Its history and its undos include the explored orders.
        visits: the explored orders, by flow.
    """

    def __init__(
        self,
        origin: Origin,
        harnesses: Mapping[str, ContractHarness],
        databases: Mapping[str, LaneHarness],
    ) -> None:
        self._origin = origin
        self._harnesses = harnesses
        self._databases = databases
        self.quiet = self._new_run(harnesses)
        self.quiet.opening_paths = origin.first.opening_paths
        self.visits: dict[Definition, Visit] = {}
        # Unlike the history, this includes aborted orders, whose undos may have left a trace.
        self._past: list[tuple[str, Order]] = []

    def commit(self, order: Order) -> Ending:
        """Run an order without checking it."""
        self._past.append(("commit", order))
        with self._ignoring():
            return self.quiet.transact(order, self._spare_check(order.flow, self.quiet))

    def probe(self, order: Order) -> Probe:
        """Find out how an order would end, unless a branch with the same past has done so."""
        key = (*self._past, ("probe", order))
        if key not in self._origin.probes:
            self._origin.probes[key] = self._try_out(order)
        return self._origin.probes[key]

    def explore(self, order: Order) -> Ending:
        """Check all paths of an order, and commit the default one."""
        self._past.append(("explore", order))
        flow = order.flow
        if flow not in self.visits:
            self.visits[flow] = self._new_visit()
        run = self.visits[flow].run
        if not isinstance(flow, Flow):
            return run.transact(order, None)
        origin = self._origin
        if flow not in origin.checks:
            origin.checks[flow] = FlowCheck(origin.app, flow, run, origin.setup.seed)
        return run.explore(order, origin.checks[flow].continued_on(run))

    def _try_out(self, order: Order) -> Probe:
        """Run an order and roll it back. Copies take any trace that its rollbacks leave."""
        harnesses = {
            name: harness if harness.has_tables else harness.copy()
            for name, harness in self._harnesses.items()
        }
        run = self._new_run(harnesses)
        check = self._spare_check(order.flow, run)
        assert check is not None
        with self._ignoring() as problems:
            ending = run.try_out(order, check)
        return Probe(ending, has_failed=bool(problems) or not check.has_passed)

    def _new_visit(self) -> Visit:
        run = self._new_run(self._harnesses)
        run.judges_performs = True
        run.history = self.quiet.history
        run.direct_orders = self.quiet.direct_orders
        run.undone_orders = self.quiet.undone_orders
        entries = {name: list(one.journal.entries) for name, one in self._harnesses.items()}
        return Visit(run, entries)

    def _new_run(self, harnesses: Mapping[str, ContractHarness]) -> CleanRun:
        origin = self._origin
        return CleanRun(origin.app, origin.setup, self._databases, harnesses, next(origin.numbers))

    def _spare_check(self, flow: Definition, run: CleanRun) -> FlowCheck | None:
        if not isinstance(flow, Flow):
            return None
        origin = self._origin
        if flow in origin.checks:
            return origin.checks[flow].spare_on(run)
        return FlowCheck(origin.app, flow, run, origin.setup.seed)

    @contextmanager
    def _ignoring(self) -> Iterator[list[object]]:
        """Drop the block's findings and exceptions. After the block, the list has them."""
        problems: list[object] = []
        with ExitStack() as stack:
            tracebacks = stack.enter_context(tracebacks_collected())
            for harness in self._harnesses.values():
                stack.enter_context(harness.verdicts.ignoring(problems))
            for database in self._databases.values():
                stack.enter_context(database.verdicts.ignoring(problems))
                stack.enter_context(database.errors.ignoring())
            yield problems
        problems += tracebacks
