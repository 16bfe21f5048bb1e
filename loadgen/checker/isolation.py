"""Check what a reader saw in snapshots while the deployment was running.

Isolation (I): held stock or money never shows as available in the same snapshot. A committed order
is never seen released after it was held, and an aborted order is never seen settled.

Cycles (G): the dependencies between a service's transitions and its snapshots form no cycle.

Every SKU, account and order record that was read is a key. A key's versions are rebuilt from the
times in the ledger's rows, and a read is matched with the version that has the same values.
Transitions within one millisecond have no known order, so no order is assumed. Transitions in
different milliseconds are ordered, since a service commits one round at a time.

No such ordering is promised across services: two transactions may reserve stock in one sequence and
pay in the opposite sequence. Sagas as a whole are not serializable.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from raytx.application.participant import LedgerRow
from raytx.checkers.anomalies import Access, ObservedTransaction, find_anomalies
from raytx.loadgen.checker.balances import transitions_of
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.checker.stores import Logged, Transactions
from raytx.loadgen.clients.history import Read
from raytx.loadgen.clients.snapshot_reader import ABSENT, HELD, SETTLED, Balance, units_of
from raytx.loadgen.workloads.workload import PLACE_ORDER

# The phase of an order that was held and has since disappeared.
_RELEASED = "RELEASED"
_FIELDS: Final = Balance._fields
# Balances, or the phase of an order.
Value = tuple[int, ...] | str


def check_reads(reads: Iterable[Read], found: Transactions, report: CheckReport) -> None:
    """Check the isolation of each single read, and of the successive reads of each order."""
    orders = orders_by_id(found)
    last: dict[tuple[str, str], str] = {}
    for read in reads:
        report.counts["reads"] += 1
        _check_balances(read, report)
        _check_holders(read, found, report)
        for order, phase in read.phases.items():
            key = (read.service, order)
            _check_phase(read, order, last.get(key), orders.get(order), report)
            if phase != ABSENT or key not in last:
                last[key] = phase
            elif last[key] == HELD:
                last[key] = _RELEASED
    report.counts["orders_watched"] = len({order for _, order in last})


def orders_by_id(found: Transactions) -> dict[str, Logged]:
    """Return the transaction that placed each order, preferring one that committed."""
    orders: dict[str, Logged] = {}
    for logged in found.by_id.values():
        if logged.saga == PLACE_ORDER and (logged.committed or logged.business_key not in orders):
            orders[logged.business_key] = logged
    return orders


def _check_balances(read: Read, report: CheckReport) -> None:
    held: Counter[str] = Counter()
    for by_name in read.held.values():
        held.update(by_name)
    for name, values in read.books.items():
        seen = Balance(**values)
        violated = partial(report.add, Invariant.ISOLATED, f"{read.service} {name}")
        if seen.held != held[name]:
            what = (
                "shows as available"
                if seen.held < held[name]
                else "is unavailable although nothing holds it"
            )
            text = f"prepared steps hold {held[name]}, but the record shows {seen.held}"
            violated(f"{text}: the difference {what}", weight=abs(seen.held - held[name]))
        if seen.on_hand < seen.held:
            violated(f"{seen.on_hand - seen.held} available", weight=seen.held - seen.on_hand)
        if seen.on_hand + seen.sold != seen.received + seen.returned:
            violated(f"a reader saw numbers that do not add up: {values}")


def _check_holders(read: Read, found: Transactions, report: CheckReport) -> None:
    for transaction in read.held:
        logged = found.by_id.get(transaction)
        violated = partial(report.add, Invariant.ISOLATED, transaction)
        if logged is None:
            violated(f"it was seen holding at {read.service}, but the log does not know it")
        elif read.phases.get(logged.business_key, HELD) != HELD:
            shown = read.phases[logged.business_key] or "absent"
            violated(f"it had a hold for order {logged.business_key}, which was shown as {shown}")


def _check_phase(
    read: Read, order: str, before: str | None, logged: Logged | None, report: CheckReport
) -> None:
    phase = read.phases[order]
    service = read.service
    violated = partial(report.add, Invariant.ISOLATED, order)
    if logged is None:
        violated(f"it was seen {phase or 'absent'} at {service}, but the log does not know it")
        return
    if phase == SETTLED and logged.aborted:
        violated(f"a reader saw it settled at {service}, but it is {logged}")
    if before == SETTLED and phase != SETTLED:
        violated(f"it was seen settled at {service}, then {phase or 'released'}")
    if before == HELD and phase == ABSENT and not logged.aborted:
        violated(f"a reader saw it released at {service}, but it is {logged}")
    if before == _RELEASED and phase != ABSENT:
        violated(f"it was released at {service}, then seen {phase}")


class VersionCheck:
    """Collects the transitions of the keys that were read, then looks for dependency cycles."""

    def __init__(self, reads: Sequence[Read], report: CheckReport) -> None:
        self._reads = reads
        self._report = report
        self._wanted: defaultdict[str, set[str]] = defaultdict(set)
        for read in reads:
            self._wanted[read.service].update(_observed(read))
        self._moves: defaultdict[tuple[str, str], list[_Move]] = defaultdict(list)

    def row(self, service: str, row: LedgerRow) -> None:
        if service not in self._wanted:
            return
        wanted = self._wanted[service]
        moves = self._moves
        for ms, last, per_unit, phase in transitions_of(service, row):
            if phase is not None and (order := f"order {row.request['order_id']}") in wanted:
                moves[service, order].append(_Move(ms, last, phase))
            for name, units in units_of(service, row).items():
                if (key := f"balance {name}") in wanted:
                    change = tuple(units * part for part in per_unit)
                    moves[service, key].append(_Move(ms, last, change))

    def finish(self, purged: Collection[str]) -> None:
        for service in self._wanted:
            if service in purged:
                self._report.left_out.append(f"dependencies at {service}: rows were purged")
                continue
            chains = {name: _Chain(self._moves[service, name]) for name in self._wanted[service]}
            reads = [read for read in self._reads if read.service == service]
            history = [*_writers(service, chains), *self._readers(service, reads, chains)]
            for found in find_anomalies(history):
                text = f"{found.anomaly}: {found.text}"
                self._report.add(Invariant.ACYCLIC, service, text, weight=len(found.names))
            self._report.counts["dependencies_of"] += len(history)

    def _readers(
        self, service: str, reads: Iterable[Read], chains: Mapping[str, _Chain]
    ) -> Iterator[ObservedTransaction]:
        before = ""
        for number, read in enumerate(reads, 1):
            name = f"read {number} of {service}"
            accesses = []
            for key, value in _observed(read).items():
                versions = chains[key].versions(value)
                if len(versions) == 1:
                    accesses.append(Access(key, versions[0]))
                elif not versions:
                    self._unexplained(service, name, key, value, chains[key])
            yield ObservedTransaction(name, reads=accesses, after=[before] if before else [])
            self._report.counts["versions_read"] += len(accesses)
            before = name

    def _unexplained(self, service: str, name: str, key: str, value: Value, chain: _Chain) -> None:
        if chain.between(value):
            self._report.counts["reads_within_a_millisecond"] += 1
        else:
            text = f"{name} saw {_shown(value)}, which the ledger never gives"
            self._report.add(Invariant.ACYCLIC, f"{service} {key}", text)


class _Move(NamedTuple):
    ms: int
    last: bool
    # The amounts that the move adds to the balances, or the phase that the order enters.
    value: Value


class _Chain:
    """The versions of one key at the end of each millisecond; version 0 is the initial value."""

    def __init__(self, moves: list[_Move]) -> None:
        self.ms: list[int] = []
        self._versions: defaultdict[Value, list[int]] = defaultdict(list)
        # For each millisecond with several transitions, the previous value and the changes.
        self._crowded: list[tuple[Value, list[Value]]] = []
        value: Value = ()
        moves.sort(key=attrgetter("ms", "last"))
        for ms, group in groupby(moves, key=attrgetter("ms")):
            changes = [move.value for move in group]
            if len(changes) > 1:
                self._crowded.append((value, changes))
            for change in changes:
                value = _after(value, change)
            self.ms.append(ms)
            self._versions[value].append(len(self.ms))

    def versions(self, value: Value) -> list[int]:
        first = ABSENT if isinstance(value, str) else (0,) * len(value)
        later = self._versions.get(value, [])
        return [0, *later] if value == first else later

    def between(self, value: Value) -> bool:
        """Return whether a key could have had this value partway through a millisecond."""
        # Turnover never decreases. The only candidate is therefore the last millisecond that starts
        # with a lower turnover than this value has.
        turnover = _turnover(value)
        first = bisect_left(self._crowded, turnover, key=lambda entry: _turnover(entry[0]))
        end = bisect_right(self._crowded, turnover, key=lambda entry: _turnover(entry[0]))
        return any(_within(value, *self._crowded[at]) for at in range(max(first - 1, 0), end))


def _turnover(value: Value) -> int:
    """Return the units that were ever sold, returned and received; 0 for an order's phase."""
    return 0 if isinstance(value, str) else sum(value[_FIELDS.index("sold") :])


def _within(value: Value, before: Value, changes: list[Value]) -> bool:
    if isinstance(value, str):
        return value in changes
    start = before or (0,) * len(value)
    return all(
        at + sum(min(part, 0) for part in parts) <= seen <= at + sum(max(part, 0) for part in parts)
        for seen, at, *parts in zip(value, start, *changes, strict=True)
    )


def _after(value: Value, change: Value) -> Value:
    if isinstance(change, str):
        return change
    pairs = zip(value or (0,) * len(change), change, strict=True)
    return tuple(amount + more for amount, more in pairs)  # type: ignore[operator]


def _writers(service: str, chains: Mapping[str, _Chain]) -> Iterator[ObservedTransaction]:
    """Yield the transitions as transactions, with a barrier node after each millisecond."""
    by_ms: defaultdict[int, list[Access]] = defaultdict(list)
    for name, chain in chains.items():
        for version, ms in enumerate(chain.ms, 1):
            by_ms[ms].append(Access(name, version))
    before: list[str] = []
    for ms in sorted(by_ms):
        names = []
        for access in by_ms[ms]:
            names.append(f"{access.key}@{ms}")
            yield ObservedTransaction(names[-1], writes=[access], after=before)
        barrier = f"{service}@{ms}"
        yield ObservedTransaction(barrier, after=names)
        before = [barrier]


def _observed(read: Read) -> dict[str, Value]:
    balances: dict[str, Value] = {
        f"balance {name}": tuple(seen[what] for what in _FIELDS)
        for name, seen in read.books.items()
    }
    return balances | {f"order {order}": phase for order, phase in read.phases.items()}


def _shown(value: Value) -> str:
    return (value or "it absent") if isinstance(value, str) else str(Balance(*value)._asdict())
