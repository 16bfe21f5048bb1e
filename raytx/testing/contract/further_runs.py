"""Checks the flows and handlers that the examples miss when they run in the app's order.

The examples of `pay` may leave no order for those of `cancel`, and no example runs the flows behind
`tx.start`. Both need another history, so each gets a `Branch`.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from raytx.actors.runtime.service_kinds import operations_of
from raytx.app_code.user_code import describe_failure
from raytx.definitions.definition import Definition
from raytx.definitions.flow import Flow, flows_run_by
from raytx.errors import DefiniteError, OutsideCall
from raytx.hazards.rules import Hazard
from raytx.testing.budget import has_time_for
from raytx.testing.contract.branch import Branch, Origin, Visit, new_branch
from raytx.testing.contract.clean_run import CleanRun, Operation, Starter, services_of
from raytx.testing.contract.events import bodies_of
from raytx.testing.contract.flows import NO_COMMIT, Order
from raytx.testing.contract.report import ContractReport, Verdicts
from raytx.testing.contract.subflows import family_of, merged
from raytx.testing.contract.suspicions import Suspicion, placed
from raytx.wire.step_names import TURNS, StepKind, kind_of

# The search for a state tries this many orders of each flow, and this many in all.
_PROBES_PER_FLOW: Final = 4
_PROBES_MAX: Final = 1_000
# The search ends after this many branches without a result.
_VAIN_BRANCHES_MAX: Final = 5


class _Failure(NamedTuple):
    """An order that has failed after a history, and the operation of its last step."""

    history: list[Order]
    order: Order
    operation: Operation | None


class FurtherRuns:
    """The runs after those of the examples. Only the `flows`, and those that they start, count.

    Attributes:
        visits: the explored orders of all branches.
        histories: the run of the examples, and each branch whose explored orders have undos.
        started: the names of the started flows.
    """

    def __init__(self, origin: Origin, flows: Collection[str], examples: int) -> None:
        self.visits: list[Visit] = []
        self.histories = [origin.first]
        self.started: set[str] = set()
        # Why a flow has missed its further runs, by its name.
        self._problems: dict[str, str] = {}
        self._origin = origin
        self._app = origin.app
        self._flows = flows
        self._examples = examples
        self._waiting = [one for one in origin.first.starters if one.order.flow.name in flows]
        # The names of each parent and child that a branch has dealt with.
        self._pairs: set[tuple[str, str]] = set()
        # The operations that the committed orders of each flow have used.
        self._reached = defaultdict[str, set[Operation]](set, origin.first.reached)
        self._accepted = set(origin.first.accepted)
        self._failures: dict[Flow, _Failure] = {}
        self._probes = 0

    @property
    def services(self) -> set[str]:
        """The services that the started flows may use."""
        return {
            one
            for name in self.started
            for one in services_of(self._app, self._app.flow_named(name))
        }

    def run(self) -> None:
        self._check_started_flows()
        self._try_other_orders()
        for flow, failure in self._failures.items():
            # An order may rightly fail in a state that it never meets, unless it works in none.
            is_new = failure.operation is not None and failure.operation not in self._accepted
            if is_new or flow.name not in self._reached:
                self._in_branch([flow], partial(_repeat_failure, failure))
        self._check_started_flows()

    def with_problems(self, reports: Sequence[ContractReport]) -> list[ContractReport]:
        """Add a note to the report of each flow that has missed its further runs."""
        missing = sorted(self.started - {report.service for report in reports})
        unchecked = [
            Verdicts(self._origin.setup.seed).report(
                name, 0, answers={}, notes=(NO_COMMIT,), is_flow=True
            )
            for name in missing
            if name in self._problems
        ]
        return [self._with_problem(report) for report in (*reports, *unchecked)]

    def excused(self, service: str, history: CleanRun, suspicion: Suspicion) -> Suspicion:
        """An undo without any step is deliberate, so a branch only notes it at the service."""
        if history is self._origin.first or suspicion.hazard is not Hazard.PARTIAL_UNDO:
            return suspicion
        undos = (check for check in self._origin.checks.values() if check.name == suspicion.owner)
        if any(path.asked for check in undos for path in check.paths):
            return suspicion
        return Suspicion(service, None, "", placed(suspicion.place, suspicion.text))

    def _with_problem(self, report: ContractReport) -> ContractReport:
        if report.service not in self._problems:
            return report
        note = f"it was not checked completely: {self._problems[report.service]}"
        return replace(report, notes=(*report.notes, note))

    def _in_branch(self, flows: Iterable[Definition], work: Callable[[Branch], None]) -> bool:
        """Return whether the branch has explored an order. The setup must fail no correct app."""
        try:
            with new_branch(self._origin) as branch:
                work(branch)
        except (Exception, OutsideCall) as error:  # noqa: BLE001 - the app's code may raise anything
            for flow in flows:
                self._problems.setdefault(flow.name, describe_failure(error))
            return False
        for visit in branch.visits.values():
            self.visits.append(visit)
            self._waiting += visit.run.starters
            self._origin.checks.update(merged(self._origin.checks, visit.run.subflow_checks))
        if any(visit.run.has_undos for visit in branch.visits.values()):
            self.histories.append(branch.quiet)
        return bool(branch.visits)

    def _explore(self, branch: Branch, order: Order) -> list[Order]:
        """Return the orders that this one starts."""
        ending = branch.explore(order)
        run = branch.visits[order.flow].run
        self._accepted |= run.accepted
        for name, operations in run.reached.items():
            self._reached[name] |= operations
        return ending.starts

    def _check_started_flows(self) -> None:
        while waiting := [one for one in self._waiting if one.pair not in self._pairs]:
            first = waiting[0]
            _, child = first.pair
            if child not in self.started or has_time_for(child, "the inputs of some parents"):
                # Of the paths on which an order starts the flow, the first is the most ordinary.
                same = [one for one in waiting if one.pair == first.pair]
                parents = {one.order.payload: one for one in reversed(same)}
                work = partial(self._run_started, first, [*reversed(parents.values())])
                self._in_branch([self._app.flow_named(child)], work)
            self._pairs.add(first.pair)
            self.started.add(child)

    def _run_started(self, first: Starter, parents: Sequence[Starter], branch: Branch) -> None:
        """Commit the parents, and then run all started flows in the order in which they are due."""
        earlier = first.history[: first.position]
        # Each start, with the name of its parent if it is to be explored.
        due = [(start, "") for order in earlier for start in branch.commit(order).starts]
        for parent in parents:
            due += [(start, parent.order.flow.name) for start in branch.commit(parent.order).starts]
        keys = {order.key for order in (*earlier, *(parent.order for parent in parents))}
        known = set(self._pairs)
        # A flow may start itself for ever.
        counts = Counter[tuple[str, str]]()
        while due:
            start, parent_name = due.pop(min(range(len(due)), key=lambda at: due[at][0].at_ms))
            pair = parent_name, start.flow.name
            if start.key in keys or counts[pair] >= self._examples:
                continue
            keys.add(start.key)
            counts[pair] += 1
            is_new = bool(parent_name) and pair not in known
            if is_new:
                self._pairs.add(pair)
                self.started.add(start.flow.name)
            if not self._can_run(start.flow):
                continue
            if is_new:
                due += [(later, start.flow.name) for later in self._explore(branch, start)]
            else:
                due += [(later, "") for later in branch.commit(start).starts]

    def _can_run(self, definition: Definition) -> bool:
        if self._app.web_services.keys() & services_of(self._app, definition):
            reason = (
                "it may need its parent's writes to a web service, which the test never commits"
            )
            self._problems.setdefault(definition.name, reason)
            return False
        try:
            for flow in family_of(self._app, definition):
                for event in flow.events if isinstance(flow, Flow) else ():
                    bodies_of(event)
        except DefiniteError as error:
            self._problems.setdefault(definition.name, error.message)
            return False
        return True

    def _try_other_orders(self) -> None:
        """Search one branch for each order of the flows, and repeat it as long as that helps."""
        listed = tuple(flow for flow in self._app.flows if flow.example)
        orders = deque(dict.fromkeys([listed, listed[::-1]]) if len(listed) > 1 else ())
        known = set(orders)
        vain = 0
        while orders and vain < _VAIN_BRANCHES_MAX and (flows := list(self._incomplete_flows())):
            waiting = list(orders[0])
            if self._in_branch(flows, partial(self._search, waiting)):
                continue
            vain += 1
            tried = orders.popleft()
            # Another flow has taken the orders of these, as a cancel takes those of a payment.
            blocked = [flow for flow in waiting if flow.name in self._reached]
            following = (*blocked, *(flow for flow in tried if flow not in blocked))
            if following not in known:
                known.add(following)
                orders.appendleft(following)

    def _search(self, waiting: list[Definition], branch: Branch) -> None:
        """Commit the flows one by one, and explore any flow that can then do something new.

        `waiting` keeps the flows that have not committed.
        """
        starts: list[Order] = []
        while flows := list(self._incomplete_flows()):
            chosen: Definition | None = next(
                (f for f in flows if self._has_news(branch, f, starts)), None
            )
            if chosen is not None:
                self._explore_all(branch, chosen, starts)
            else:
                chosen = next((s for s in waiting if self._commit_all(branch, s, starts)), None)
            if chosen is None:
                return
            if chosen in waiting:
                waiting.remove(chosen)

    def _incomplete_flows(self) -> Iterator[Flow]:
        """Yield the flows that have never committed, or have a service with an unused handler."""
        if self._probes >= _PROBES_MAX:
            return
        for flow, check in self._origin.checks.items():
            services = services_of(self._app, flow)
            is_tested = flow.name in self._flows or flow.name in self.started
            if not (is_tested and check.has_passed) or services & self._app.web_services.keys():
                continue
            if flow.name not in self._reached or any(map(self._has_unused_handler, services)):
                yield flow

    def _has_unused_handler(self, name: str) -> bool:
        service: Any = self._app.by_service[name]
        if flows_run_by(service) or name == TURNS:
            return False
        steps = (
            operation
            for operation in operations_of(service)
            if kind_of(operation) is not StepKind.QUERY
        )
        return any((name, operation) not in self._accepted for operation in steps)

    def _has_news(self, branch: Branch, flow: Flow, starts: Sequence[Order]) -> bool:
        """Whether a flow would now commit for the first time, or use another handler."""
        for order in self._orders_of(flow, starts)[:_PROBES_PER_FLOW]:
            self._probes += 1
            ending, has_failed = branch.probe(order)
            if has_failed and branch.quiet.history:
                self._failures[flow] = _Failure([*branch.quiet.history], order, ending.last_step)
            known = self._reached.get(flow.name)
            if ending.commits and (known is None or not ending.operations <= known):
                self._reached[flow.name] |= ending.operations
                return True
        return False

    def _explore_all(self, branch: Branch, flow: Definition, starts: list[Order]) -> None:
        for order in self._orders_of(flow, starts):
            if branch.probe(order).ending.commits:
                if order in starts:
                    starts.remove(order)
                self._run_immediate(branch, self._explore(branch, order), starts)

    def _commit_all(self, branch: Branch, flow: Definition, starts: list[Order]) -> bool:
        """Return False, and change nothing, if the first few examples of a flow would abort."""
        orders = self._orders_of(flow, ())
        probes = (branch.probe(order) for order in orders[:_PROBES_PER_FLOW])
        if isinstance(flow, Flow) and not any(probe.ending.commits for probe in probes):
            return False
        for order in orders:
            self._run_immediate(branch, branch.commit(order).starts, starts)
        return True

    def _run_immediate(self, branch: Branch, new: Sequence[Order], starts: list[Order]) -> None:
        """Run the started flows that have no timer, and add the others to `starts`."""
        for start in new:
            if any(start.key == other.key for other in (*branch.quiet.history, *starts)):
                continue
            if start.at_ms:
                starts.append(start)
            elif self._can_run(start.flow):
                starts += branch.commit(start).starts

    def _orders_of(self, flow: Definition, starts: Sequence[Order]) -> list[Order]:
        numbers = range(self._examples if flow.example else 0)
        examples = [Order(flow, flow.encode_input(flow.sample(number))) for number in numbers]
        return examples or [start for start in starts if start.flow is flow]


def _repeat_failure(failure: _Failure, branch: Branch) -> None:
    for order in failure.history:
        branch.commit(order)
    branch.explore(failure.order)
