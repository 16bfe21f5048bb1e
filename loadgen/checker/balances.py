"""Check the example shop's stock and money.

A SKU and an account are both a `Balance`. `Expected` derives the expected totals from the log's
decisions alone, without any ledger or service code. `check_states` compares the services' final
states with those totals. Balances and orders that an open transaction touches are not compared,
since the transaction's effects may or may not have been applied. `NeverNegativeCheck` follows the
balances over time.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple

import msgspec

from raytx.actors.shop.prices import FEES
from raytx.actors.shop.quantities import as_records
from raytx.application.app import App
from raytx.application.participant import LedgerRow
from raytx.loadgen.checker.decisions import Claims
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.checker.stores import LedgerView, Transactions
from raytx.loadgen.clients.snapshot_reader import ABSENT, HELD, HOLDS, SETTLED, Balance, units_of
from raytx.loadgen.workloads.workload import OPEN_BOOKS, PLACE_ORDER, RETURN_ITEMS
from raytx.storage.sqlite.database import scratch_database
from raytx.values.notes import without_notes
from raytx.wire.records import Begun, Decision

SERVICES: Final = frozenset({"inventory", "payment", "shipping", "notification"})
# How each kind of transition changes a balance, per unit. `_CREDITS` lists the operations that
# credit a balance at commit.
_HOLD = Balance(on_hand=0, held=1, sold=0, returned=0, received=0)
_RELEASE = Balance(on_hand=0, held=-1, sold=0, returned=0, received=0)
_SELL = Balance(-1, -1, sold=1, returned=0, received=0)
_RETURN = Balance(on_hand=1, held=0, sold=0, returned=1, received=0)
_RECEIVE = Balance(on_hand=1, held=0, sold=0, returned=0, received=1)
_CREDITS: Final = {
    ("inventory", "restock"): _RETURN,
    ("inventory", "receive"): _RECEIVE,
    ("payment", "refund"): _RETURN,
    ("payment", "deposit"): _RECEIVE,
}


def example_services(app: App) -> list[str]:
    """Return the services of the example shop. Any app may use the same names."""
    return [
        name
        for name, service in app.by_service.items()
        if any(base.__module__.startswith("raytx.actors.shop.") for base in type(service).__mro__)
    ]


class Transition(NamedTuple):
    """One change that a ledger row makes to a balance.

    A row's `last` change always follows its first change, even within one millisecond.
    """

    ms: int
    last: bool
    per_unit: Balance
    # The phase that the order enters, or None for a credit.
    phase: str | None = None


def transitions_of(service: str, row: LedgerRow) -> Iterator[Transition]:
    # A tombstone has no request.
    if row.state in ("ASKED", "REFUSED", "DONE") or not isinstance(row.request, dict):
        return
    if HOLDS.get(service) == row.operation:
        yield Transition(row.prepared_ms, last=False, per_unit=_HOLD, phase=HELD)
        if row.state == "COMMITTED":
            yield Transition(row.finished_ms, last=True, per_unit=_SELL, phase=SETTLED)
        elif row.state != "PREPARED":
            yield Transition(row.finished_ms, last=True, per_unit=_RELEASE, phase=ABSENT)
    elif row.state == "COMMITTED" and (service, row.operation) in _CREDITS:
        yield Transition(row.finished_ms, last=True, per_unit=_CREDITS[service, row.operation])


class Totals(msgspec.Struct, gc=False):
    """The fields of a `Balance` that follow from the log's decisions alone."""

    sold: int = 0
    returned: int = 0
    received: int = 0


class _Book(NamedTuple):
    # The key prefix of these balances, up to the slash.
    kind: str
    read: Callable[[Any], Balance]
    # The service's own names for the fields of `Totals`.
    totals: tuple[str, str, str]


_BOOKS: Final = {
    "inventory": _Book("sku", Balance._make, ("units sold", "units returned", "units received")),
    "payment": _Book("account", Balance.of_payment, ("captured", "refunded", "deposited")),
}

# A service, a SKU or account, a field of `Totals`, and the units that a commit adds to it.
_Moves = Iterator[tuple[str, str, str, int]]


class _Line(msgspec.Struct, gc=False):
    sku: str
    quantity: int
    unit_price_minor: float = 0


class _Deposit(msgspec.Struct, gc=False):
    account: str
    amount_minor: int


class _OpenBooks(msgspec.Struct):
    stock: list[_Line] = []
    accounts: list[_Deposit] = []

    def moves(self) -> _Moves:
        for line in self.stock:
            yield "inventory", line.sku, "received", line.quantity
        for deposit in self.accounts:
            yield "payment", deposit.account, "received", deposit.amount_minor


class _Order(msgspec.Struct):
    total: ClassVar[str] = "sold"
    order_id: str
    customer: str
    lines: list[_Line]
    amount_minor: int
    phone: str | None = None
    # This can be False only for a return, which then leaves the stock unchanged.
    restock: bool = True

    @property
    def units(self) -> int:
        return sum(line.quantity for line in self.lines) if self.restock else 0

    def moves(self) -> _Moves:
        yield "payment", self.customer, self.total, self.amount_minor
        if self.restock:
            for line in self.lines:
                yield "inventory", line.sku, self.total, line.quantity


class _Return(_Order):
    total: ClassVar[str] = "returned"


_Input = _OpenBooks | _Order
_SHOP_FLOWS: Final[Mapping[str, type[_Input]]] = {
    OPEN_BOOKS: _OpenBooks,
    PLACE_ORDER: _Order,
    RETURN_ITEMS: _Return,
}


class Bought(msgspec.Struct, gc=False):
    customer: str
    amount_minor: int
    units: int
    phone: bool
    times: int = 1
    refunded_minor: int = 0
    returned_units: int = 0


class Expected:
    """The balances and orders that follow from the committed transactions.

    `services` tells whether the app is the shop. Nothing is expected of any other app, because its
    flows may have the same names but mean something else. `amounts` keeps the logged amount for
    each key in `asked`.
    """

    def __init__(self, services: Iterable[str], asked: Container[str]) -> None:
        self.is_shop = set(services) >= SERVICES
        self._flows = _SHOP_FLOWS if self.is_shop else {}
        self._asked = asked
        self._returns: list[_Return] = []
        # Both mappings are keyed by service, then by SKU or account.
        self.totals = {service: defaultdict[str, Totals](Totals) for service in _BOOKS}
        self.open_balances = {service: set[str]() for service in _BOOKS}
        self.orders: dict[str, Bought] = {}
        self.open_orders: set[str] = set()
        self.amounts: dict[str, int] = {}
        self.unknown_flows: set[str] = set()

    def decided(self, begun: Begun, decision: Decision) -> None:
        data = self._input(begun)
        if data is None:
            # A key that was cancelled before its submit arrived has no flow.
            self.unknown_flows |= {begun.flow} - {""}
            return
        if begun.key in self._asked and isinstance(data, _Order):
            self.amounts[begun.key] = data.amount_minor
        if decision is not Decision.COMMIT:
            return
        for service, name, total, units in data.moves():
            totals = self.totals[service][name]
            setattr(totals, total, getattr(totals, total) + units)
        if isinstance(data, _Return):
            self._returns.append(data)
        elif isinstance(data, _Order):
            bought = Bought(data.customer, data.amount_minor, data.units, bool(data.phone), times=0)
            self.orders.setdefault(data.order_id, bought).times += 1

    def close(self, still_open: Iterable[Begun]) -> None:
        """Note the open transactions, and apply the returns now that all orders are known."""
        for begun in still_open:
            if (data := self._input(begun)) is None:
                continue
            for service, name, _, _ in data.moves():
                self.open_balances[service].add(name)
            if isinstance(data, _Order):
                self.open_orders.add(data.order_id)
        for returned in self._returns:
            if order := self.orders.get(returned.order_id):
                order.refunded_minor += returned.amount_minor
                order.returned_units += returned.units
        self._returns.clear()

    def _input(self, begun: Begun) -> _Input | None:
        if begun.flow not in self._flows:
            return None
        data: _Input = msgspec.msgpack.decode(
            without_notes(begun.input), type=self._flows[begun.flow]
        )
        # Since the flows' second version, a line may be a discount or a fee instead of goods.
        if isinstance(data, _Order) and begun.version > 1:
            data.lines = [
                line for line in data.lines if line.unit_price_minor >= 0 and line.sku not in FEES
            ]
        return data


def check_amounts(
    claims: Mapping[str, Claims], expected: Expected, found: Transactions, report: CheckReport
) -> None:
    """Check that the logged amounts match the clients' requests, and no order is paid twice."""
    for key, claim in claims.items():
        asked = claim.asked.get("amount_minor")
        logged = expected.amounts.get(key)
        if asked is not None and logged is not None and key in found.by_key:
            report.equal(Invariant.KEPT, key, "the amount that was logged", logged, asked)
    for order_id, order in expected.orders.items():
        if order.times > 1:
            text = f"it was committed {order.times} times"
            report.add(Invariant.PAID, order_id, text, weight=order.times)
        if (excess := order.refunded_minor - order.amount_minor) > 0:
            text = f"{order.refunded_minor} minor units were refunded out of {order.amount_minor}"
            report.add(Invariant.PAID, order_id, text, weight=excess)


def check_states(
    expected: Expected, ledgers: Mapping[str, LedgerView], report: CheckReport
) -> None:
    """Compare the services' final states with `expected`. Call `expected.close` first."""
    states = _StateCheck(expected, report)
    if not expected.is_shop:
        report.left_out.append("stock and money: the app is not the shop")
    elif expected.unknown_flows:
        names = ", ".join(sorted(expected.unknown_flows))
        report.left_out.append(
            f"stock and money against the decisions: the effects of the flows {names} are not known"
        )
    else:
        for service in _NO_EFFECT:
            states.check(service, ledgers[service].state())
        report.counts["messages"] = states.kinds["outbox"]
        report.counts["orders_committed"] = len(expected.orders)


# The message for a committed order that had no effect, by service.
_NO_EFFECT: Final = {
    "inventory": "inventory has no record of it",
    "payment": "payment has no record of it",
    "shipping": "nothing was shipped",
    "notification": "its customer got no message",
}


class _StateCheck:
    def __init__(self, expected: Expected, report: CheckReport) -> None:
        self._expected = expected
        self._report = report
        self._orders = expected.orders
        self._open = expected.open_orders
        # The number of keys seen for each key prefix.
        self.kinds: Counter[str] = Counter()
        # Each check returns whether the record shows the effect that a committed order must have.
        self._order_checks: dict[str, Callable[[str, Any], bool]] = {
            "order": self._stock,
            "payment": self._payment,
            "shipment": self._shipment,
        }

    def check(self, service: str, state: Mapping[str, Any]) -> int:
        """Check one service's state in one pass; return the sum of its balances."""
        book = _BOOKS.get(service)
        on_hand = 0
        balances = set()
        orders = set()
        records = as_records(state.items()) if service in SERVICES else state.items()
        for key, record in records:
            kind, _, name = key.partition("/")
            self.kinds[kind] += 1
            if book is not None and kind == book.kind:
                balances.add(name)
                on_hand += self._balance(service, name, record)
            elif kind == "outbox":
                order_id, _, channel = name.rpartition("/")
                if self._message(order_id, channel):
                    orders.add(order_id)
            elif kind in self._order_checks and self._order_checks[kind](name, record):
                orders.add(name)
        for order_id in self._orders.keys() - orders - self._open:
            text = f"it has committed, but {_NO_EFFECT[service]}"
            self._report.add(Invariant.ATOMIC, order_id, text)
        if book is not None:
            totals = self._expected.totals[service]
            for name in totals.keys() - balances - self._expected.open_balances[service]:
                text = f"{service} does not know it, but committed transactions have changed it"
                self._report.add(Invariant.CONSERVED, f"{service} {name}", text)
        return on_hand

    def _balance(self, service: str, name: str, record: Any) -> int:
        book = _BOOKS[service]
        report = self._report
        about = f"{service} {name}"
        on_hand, held, sold, returned, received = book.read(record)
        fields = record if isinstance(record, dict) else {}
        for field, amount in fields.items():
            if field.endswith("_minor") and type(amount) is not int:
                text = f"{field} is a {type(amount).__name__}: {amount}"
                report.add(Invariant.CONSERVED, about, text)
        report.equal(Invariant.CONSERVED, about, "the balance", on_hand, received + returned - sold)
        if not 0 <= held <= on_hand:
            text = f"{on_hand} on hand, {held} held"
            report.add(Invariant.NOT_OVERSOLD, about, text, weight=abs(held - on_hand))
        if held < 0:
            report.add(Invariant.CONSERVED, about, f"{held} held", weight=-held)
        if name in self._expected.open_balances[service]:
            return on_hand
        for what, amount in (("held", held), ("announced", fields.get("announced_minor", 0))):
            if amount:
                text = f"{amount} {what}, but it has no open transaction"
                report.add(Invariant.NO_ORPHAN, about, text, weight=abs(amount))
        totals = msgspec.structs.astuple(self._expected.totals[service].get(name, Totals()))
        for what, stored, due in zip(book.totals, (sold, returned, received), totals, strict=True):
            report.equal(Invariant.CONSERVED, about, what, stored, due)
        return on_hand

    def _stock(self, order_id: str, record: Any) -> bool:
        order = self._orders.get(order_id)
        if not isinstance(record, dict):
            self._held(order_id, "stock")
        elif order is None:
            self._unexpected(order_id, "its stock is sold")
        elif order_id not in self._open:
            equal = partial(self._report.equal, Invariant.EXACTLY_ONCE, order_id)
            equal("units sold", sum(record["sold"].values()), order.units)
            equal("units returned", sum(record["claimed"].values()), order.returned_units)
        return True

    def _payment(self, order_id: str, record: Mapping[str, Any]) -> bool:
        order = self._orders.get(order_id)
        captured = record["amount_minor"]
        if record["phase"] != "CAPTURED":
            self._held(order_id, "money")
        elif order is None:
            text = f"{captured} minor units are captured"
            self._unexpected(order_id, text, Invariant.PAID, weight=captured)
        else:
            equal = partial(self._report.equal, Invariant.PAID, order_id)
            equal("captured", captured, order.amount_minor)
            if order_id not in self._open:
                due = order.amount_minor - order.refunded_minor
                equal("captured less refunded", captured - record["claimed_minor"], due)
            if record["account"] != order.customer:
                text = f"{record['account']} has paid for {order.customer}"
                self._report.add(Invariant.PAID, order_id, text)
        return True

    def _shipment(self, order_id: str, record: Mapping[str, Any]) -> bool:
        order = self._orders.get(order_id)
        if record["phase"] != "DISPATCHED":
            self._held(order_id, "shipment")
            return False
        if order is None:
            self._unexpected(order_id, "a parcel was shipped")
        else:
            equal = partial(self._report.equal, Invariant.EXACTLY_ONCE, order_id)
            equal("units shipped", record["units"], order.units)
        return True

    def _message(self, order_id: str, channel: str) -> bool:
        order = self._orders.get(order_id)
        if order is None:
            self._unexpected(order_id, f"its customer got a message by {channel}")
        elif channel != "email" and not order.phone:
            text = "an SMS was sent, but the order has no telephone number"
            self._report.add(Invariant.EXACTLY_ONCE, order_id, text)
        return channel == "email"

    def _held(self, order_id: str, what: str) -> None:
        if order_id not in self._open:
            text = f"its {what} is held, but it has no open transaction"
            self._report.add(Invariant.NO_ORPHAN, order_id, text)

    def _unexpected(
        self, order_id: str, effect: str, invariant: Invariant = Invariant.KEPT, weight: int = 1
    ) -> None:
        if order_id not in self._open:
            text = f"{effect}, but no order of that id has committed"
            self._report.add(invariant, order_id, text, weight=weight)


_CHUNK: Final = 20_000
_SCHEMA: Final = """
CREATE TABLE moves (name TEXT NOT NULL, ms INTEGER NOT NULL, units INTEGER NOT NULL);
CREATE TABLE seen
    (name TEXT NOT NULL, ms INTEGER NOT NULL, units INTEGER NOT NULL, txn TEXT NOT NULL);
"""
_RUNNING: Final = """
CREATE TABLE running AS
SELECT name, ms, gave, took, SUM(gave + took) OVER (PARTITION BY name ORDER BY ms) AS available
FROM (SELECT name, ms, SUM(MAX(units, 0)) AS gave, SUM(MIN(units, 0)) AS took
      FROM moves GROUP BY name, ms);
CREATE INDEX running_name ON running (name, ms);
"""
_WRONGLY_SEEN: Final = """
WITH known AS (
    SELECT seen.*, COALESCE(at.gave, 0) AS gave, COALESCE(at.took, 0) AS took, COALESCE((
        SELECT available FROM running WHERE running.name = seen.name AND running.ms < seen.ms
        ORDER BY ms DESC LIMIT 1), 0) AS before
    FROM seen LEFT JOIN running AS at ON at.name = seen.name AND at.ms = seen.ms)
SELECT name, ms, units, txn, before + took, before + gave FROM known
WHERE units NOT BETWEEN before + took AND before + gave ORDER BY ms
"""
_SHORT_OF_STOCK: Final = re.compile(r"(\S+) is short by \d+ \(ordered \d+, available (-?\d+)\)")
_SHORT_OF_MONEY: Final = re.compile(r"account \S+ is short by (\d+) ")


class NeverNegativeCheck:
    """Checks that no balance ever had a negative number of available units.

    The balances are rebuilt from the ledger rows, which record the milliseconds at which they were
    prepared and finished. Each round is one local transaction, and all its rows have the same
    times. The state at the end of each millisecond therefore really existed, and only these states
    are checked. The order within a millisecond is unknown, so a refusal may report any amount
    between the lowest and the highest possible one.

    The moves are kept in a temporary database, not in memory.
    """

    def __init__(self, report: CheckReport) -> None:
        self._report = report
        self._database = scratch_database()
        self._database.executescript(_SCHEMA + "BEGIN;")
        self._moves: list[tuple[str, int, int]] = []

    def row(self, service: str, row: LedgerRow) -> None:
        is_known = HOLDS.get(service) == row.operation or (service, row.operation) in _CREDITS
        if service not in _BOOKS or not is_known:
            return
        if row.state == "REFUSED" and isinstance(row.request, dict):
            seen = [
                (f"{service} {name}", row.prepared_ms, units, row.transaction)
                for name, units in _seen(service, row)
            ]
            self._database.executemany("INSERT INTO seen VALUES (?, ?, ?, ?)", seen)
        for ms, _, per_unit, _ in transitions_of(service, row):
            if sign := per_unit.on_hand - per_unit.held:
                moved = units_of(service, row).items()
                self._moves += [(f"{service} {name}", ms, sign * units) for name, units in moved]
        if len(self._moves) >= _CHUNK:
            self._store()

    def finish(self, ledgers: Mapping[str, LedgerView]) -> None:
        """Check every intermediate state, the amounts in refusals, and the final state."""
        self._store()
        self._database.executescript(_RUNNING)
        purged = [service for service, ledger in ledgers.items() if ledger.purged()]
        if purged:
            self._report.left_out.append(
                f"available stock and money over time: rows were purged from {', '.join(purged)}"
            )
        else:
            self._check(ledgers)
        self._database.close()

    def _check(self, ledgers: Mapping[str, LedgerView]) -> None:
        (prefixes,) = self._database.execute("SELECT COUNT(*) FROM running").fetchone()
        (seen,) = self._database.execute("SELECT COUNT(*) FROM seen").fetchone()
        self._report.counts["prefixes"] += prefixes
        self._report.counts["refusals_compared"] += seen
        oversold = partial(self._report.add, Invariant.NOT_OVERSOLD)
        below = self._database.execute(
            "SELECT name, ms, available FROM running WHERE available < 0 ORDER BY ms, name"
        )
        for name, ms, available in below:
            oversold(name, f"{available} available at {ms} ms", weight=-available)
        for name, ms, units, txn, least, most in self._database.execute(_WRONGLY_SEEN):
            refused = f"{txn} was refused at {ms} ms because {units} were available"
            text = f"{refused}, but the ledger allows {least} to {most}"
            oversold(name, text, weight=max(least - units, units - most))
        ends = dict(self._database.execute("SELECT name, SUM(units) FROM moves GROUP BY name"))
        stored = dict(_available(ledgers))
        equal = partial(self._report.equal, Invariant.REPLAYED)
        for name in stored | ends:
            equal(name, "available in the state", stored.get(name, 0), ends.get(name, 0))

    def _store(self) -> None:
        self._database.executemany("INSERT INTO moves VALUES (?, ?, ?)", self._moves)
        self._moves.clear()


def _seen(service: str, row: LedgerRow) -> Iterator[tuple[str, int]]:
    """Yield the available amount that a refusal's message reports."""
    if service == "inventory":
        for sku, available in _SHORT_OF_STOCK.findall(row.message):
            yield sku, int(available)
    else:
        for short in _SHORT_OF_MONEY.findall(row.message):
            yield row.request["account"], row.request["amount_minor"] - int(short)


def _available(ledgers: Mapping[str, LedgerView]) -> Iterator[tuple[str, int]]:
    for service in ("inventory", "payment"):
        for key, record in as_records(
            ledgers[service].state().items() if service in ledgers else ()
        ):
            kind, _, name = key.partition("/")
            if kind == _BOOKS[service].kind:
                balance = _BOOKS[service].read(record)
                yield f"{service} {name}", balance.on_hand - balance.held
