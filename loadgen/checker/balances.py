"""Check stock and money against the log's decisions and the ledgers' rows."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from raytx.actors.shop.prices import FEES
from raytx.loadgen.checker.decisions import Claims
from raytx.loadgen.checker.log_records import Transactions
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.checker.snapshots import LedgerView
from raytx.loadgen.workloads.workload import OPEN_BOOKS, PLACE_ORDER, RETURN_ITEMS
from raytx.orchestrator.core.records import Begun, Decision
from raytx.orchestrator.runtime.participant import LedgerRow
from raytx.orchestrator.storage.sqlite.database import scratch_database


class Line(msgspec.Struct, gc=False):
    """Units of one SKU."""

    sku: str
    quantity: int
    unit_price_minor: float = 0


class Deposit(msgspec.Struct, gc=False):
    """A deposit into one account."""

    account: str
    amount_minor: int


class OrderInput(msgspec.Struct):
    """The input fields of `place_order` and `return_items` that determine stock and balances."""

    order_id: str
    customer: str
    lines: list[Line]
    amount_minor: int
    phone: str | None = None
    restock: bool = True


class OpenBooksInput(msgspec.Struct):
    """The input of `open_books`."""

    stock: list[Line] = []
    accounts: list[Deposit] = []


class Bought(msgspec.Struct, gc=False):
    """One committed order, and what has been returned of it."""

    customer: str
    amount_minor: int
    units: int
    phone: bool
    times: int = 1
    refunded_minor: int = 0
    returned_units: int = 0


class Stock(msgspec.Struct, gc=False):
    """Units of one SKU."""

    received: int = 0
    sold: int = 0
    returned: int = 0


class Account(msgspec.Struct, gc=False):
    """Minor units of one account."""

    deposited: int = 0
    captured: int = 0
    refunded: int = 0


_ORDER = msgspec.msgpack.Decoder(OrderInput)
_OPEN_BOOKS = msgspec.msgpack.Decoder(OpenBooksInput)


class ExpectedShop:
    """The stock and balances that the committed transactions give.

    Args:
        asked: keys whose amounts are kept.

    Attributes:
        stock: by SKU.
        accounts: by account.
        orders: committed orders by order id.
        amounts: amounts of decided orders and returns, by key.
        open_orders: order ids of open transactions, whose effects may be there or not.
        open_skus: SKUs of open transactions.
        open_accounts: accounts of open transactions.
        unknown_sagas: number of transactions by name of sagas whose effects are not known here.
    """

    def __init__(self, asked: Container[str]) -> None:
        self._asked = asked
        self.stock: defaultdict[str, Stock] = defaultdict(Stock)
        self.accounts: defaultdict[str, Account] = defaultdict(Account)
        self.orders: dict[str, Bought] = {}
        self.amounts: dict[str, int] = {}
        self.open_orders: set[str] = set()
        self.open_skus: set[str] = set()
        self.open_accounts: set[str] = set()
        self.unknown_sagas: Counter[str] = Counter()
        self._returns: list[OrderInput] = []

    def decided(self, begun: Begun, decision: Decision) -> None:
        """Apply a decision; see `read_log`."""
        if begun.saga in (PLACE_ORDER, RETURN_ITEMS):
            data = _order_of(begun)
            if begun.key in self._asked:
                self.amounts[begun.key] = data.amount_minor
            if decision is Decision.COMMIT:
                self._enter(begun.saga, data)
        elif begun.saga == OPEN_BOOKS:
            if decision is Decision.COMMIT:
                self._open(_OPEN_BOOKS.decode(begun.input))
        elif begun.saga:
            # A key that was cancelled before its submit arrived has no saga
            self.unknown_sagas[begun.saga] += 1

    def close(self, open_ones: Iterable[Begun]) -> None:
        """Note what open transactions touch; apply the returns, since all orders are known now."""
        for begun in open_ones:
            self._note_open(begun)
        for data in self._returns:
            order = self.orders.get(data.order_id)
            if order is not None:
                order.refunded_minor += data.amount_minor
                order.returned_units += (
                    sum(line.quantity for line in data.lines) if data.restock else 0
                )
        self._returns.clear()

    def _enter(self, saga: str, data: OrderInput) -> None:
        account = self.accounts[data.customer]
        if saga == RETURN_ITEMS:
            account.refunded += data.amount_minor
            for line in data.lines if data.restock else ():
                self.stock[line.sku].returned += line.quantity
            self._returns.append(data)
            return
        account.captured += data.amount_minor
        units = 0
        for line in data.lines:
            self.stock[line.sku].sold += line.quantity
            units += line.quantity
        order = self.orders.get(data.order_id)
        if order is None:
            self.orders[data.order_id] = Bought(
                data.customer, data.amount_minor, units, bool(data.phone)
            )
        else:
            order.times += 1

    def _open(self, data: OpenBooksInput) -> None:
        for line in data.stock:
            self.stock[line.sku].received += line.quantity
        for deposit in data.accounts:
            self.accounts[deposit.account].deposited += deposit.amount_minor

    def _note_open(self, begun: Begun) -> None:
        if begun.saga in (PLACE_ORDER, RETURN_ITEMS):
            data = _order_of(begun)
            self.open_orders.add(data.order_id)
            self.open_accounts.add(data.customer)
            self.open_skus.update(line.sku for line in data.lines)
        elif begun.saga == OPEN_BOOKS:
            shop = _OPEN_BOOKS.decode(begun.input)
            self.open_skus.update(line.sku for line in shop.stock)
            self.open_accounts.update(deposit.account for deposit in shop.accounts)


def _order_of(begun: Begun) -> OrderInput:
    """Return an order or a return with its lines of goods only.

    In the first version of their sagas, all lines were goods.
    """
    data = _ORDER.decode(begun.input)
    if begun.version > 1:
        data.lines = [
            line for line in data.lines if line.unit_price_minor >= 0 and line.sku not in FEES
        ]
    return data


def check_asked(
    claims: Mapping[str, Claims],
    amounts: Mapping[str, int],
    found: Transactions,
    report: CheckReport,
) -> None:
    """Check K: the log has the amount that the client asked for."""
    for key, claim in claims.items():
        asked = claim.asked.get("amount_minor")
        if asked is not None and key in amounts and key in found.by_key:
            report.equal(Invariant.KEPT, key, "the amount that was logged", amounts[key], asked)


def check_sold(shop: ExpectedShop, report: CheckReport) -> None:
    """Check C and P: no order is sold or refunded twice."""
    for order_id, order in shop.orders.items():
        if order.times > 1:
            report.add(
                Invariant.PAID,
                order_id,
                f"it was committed {order.times} times",
                weight=order.times,
            )
        if order.refunded_minor > order.amount_minor:
            text = f"{order.refunded_minor} minor units were refunded of {order.amount_minor}"
            report.add(
                Invariant.PAID, order_id, text, weight=order.refunded_minor - order.amount_minor
            )


SERVICES = frozenset({"inventory", "payment", "shipping", "notification"})


def check_shop(shop: ExpectedShop, ledgers: Mapping[str, LedgerView], report: CheckReport) -> None:
    """Check the states of all four services.

    Args:
        shop: the expected stock and balances; closed.
        ledgers: by service.
        report: gets what differs.
    """
    if not ledgers.keys() >= SERVICES:
        report.left_out.append("stock and money: the app is not the shop")
        return
    if shop.unknown_sagas:
        names = ", ".join(sorted(shop.unknown_sagas))
        report.left_out.append(
            f"stock and money against the decisions: the effects of the sagas {names} are not known"
        )
        return
    _Inventory(shop, report).check(ledgers["inventory"].state())
    _Payment(shop, report).check(ledgers["payment"].state())
    _Shipping(shop, report).check(ledgers["shipping"].state())
    _Notification(shop, report).check(ledgers["notification"].state())
    report.counts["orders_committed"] = len(shop.orders)


class _State:
    """Checks one service's state in one pass; expected effects that are missing come last."""

    def __init__(self, shop: ExpectedShop, report: CheckReport) -> None:
        self._shop, self._report = shop, report

    def _unexpected(self, what: str, order_id: str) -> None:
        """Report an effect without a committed order."""
        if order_id not in self._shop.open_orders:
            self._report.add(
                Invariant.KEPT, order_id, f"{what}, but no order of that id has committed"
            )

    def _missing(self, what: str, seen: set[str]) -> None:
        """Report committed orders without their effect."""
        for order_id in self._shop.orders.keys() - seen - self._shop.open_orders:
            self._report.add(Invariant.ATOMIC, order_id, f"it has committed, but {what}")

    def _held(self, about: str, what: str, amount: int, *, is_open: bool) -> None:
        if amount < 0:
            self._report.add(Invariant.CONSERVED, about, f"{what} is {amount}", weight=-amount)
        if amount and not is_open:
            self._report.add(
                Invariant.NO_ORPHAN,
                about,
                f"{what} is {amount}, but no transaction of it is open",
                weight=abs(amount),
            )


class _Inventory(_State):
    def check(self, state: Mapping[str, Any]) -> None:
        shop, seen, skus = self._shop, set(), set()
        for key, value in state.items():
            kind, _, name = key.partition("/")
            if kind == "sku":
                skus.add(name)
                self._sku(name, value)
            elif kind == "order":
                seen.add(name)
                self._order(name, value)
        self._missing("inventory has no record of it", seen)
        for sku in shop.stock.keys() - skus - shop.open_skus:
            self._report.add(
                Invariant.CONSERVED,
                sku,
                f"inventory does not know it, the decisions give {shop.stock[sku]}",
            )

    def _sku(self, sku: str, units: list[int]) -> None:
        on_hand, reserved, sold, returned, received = units
        expected = self._shop.stock.get(sku, Stock())
        is_open = sku in self._shop.open_skus
        self._report.equal(
            Invariant.CONSERVED,
            sku,
            "available + held + sold - returned",
            on_hand + sold - returned,
            received,
        )
        if on_hand < reserved or on_hand < 0:
            self._report.add(
                Invariant.NOT_OVERSOLD,
                sku,
                f"{on_hand} on hand, {reserved} held",
                weight=reserved - on_hand,
            )
        self._held(sku, "units held", reserved, is_open=is_open)
        if not is_open:
            found = {
                "received": (received, expected.received),
                "sold": (sold, expected.sold),
                "returned": (returned, expected.returned),
            }
            for what, (have, want) in found.items():
                self._report.equal(Invariant.CONSERVED, sku, f"units {what}", have, want)

    def _order(self, order_id: str, record: Any) -> None:
        order = self._shop.orders.get(order_id)
        if not isinstance(record, dict):
            if order_id not in self._shop.open_orders:
                self._report.add(
                    Invariant.NO_ORPHAN,
                    order_id,
                    "its stock is held, but it has no open transaction",
                )
            return
        if order is None:
            self._unexpected("its stock is sold", order_id)
            return
        if order_id not in self._shop.open_orders:
            self._report.equal(
                Invariant.EXACTLY_ONCE,
                order_id,
                "units sold",
                sum(record["sold"].values()),
                order.units,
            )
            self._report.equal(
                Invariant.EXACTLY_ONCE,
                order_id,
                "units returned",
                sum(record["claimed"].values()),
                order.returned_units,
            )


class _Payment(_State):
    def check(self, state: Mapping[str, Any]) -> None:
        shop, seen, accounts = self._shop, set(), set()
        for key, value in state.items():
            kind, _, name = key.partition("/")
            if kind == "account":
                accounts.add(name)
                self._account(name, value)
            elif kind == "payment":
                seen.add(name)
                self._payment(name, value)
        self._missing("payment has no record of it", seen)
        for name in shop.accounts.keys() - accounts - shop.open_accounts:
            self._report.add(
                Invariant.CONSERVED,
                name,
                f"payment does not know it, the decisions give {shop.accounts[name]}",
            )

    def _account(self, name: str, account: Mapping[str, Any]) -> None:
        expected = self._shop.accounts.get(name, Account())
        is_open = name in self._shop.open_accounts
        balance, held = account["balance_minor"], account["held_minor"]
        deposited, captured, refunded = (
            account[f"{what}_minor"] for what in ("deposited", "captured", "refunded")
        )
        self._report.equal(
            Invariant.CONSERVED,
            name,
            "credits less debits",
            deposited + refunded - captured,
            balance,
        )
        for what, amount in account.items():
            if what.endswith("_minor") and type(amount) is not int:
                self._report.add(
                    Invariant.CONSERVED, name, f"{what} is a {type(amount).__name__}: {amount}"
                )
        if balance < held or balance < 0:
            self._report.add(
                Invariant.NOT_OVERSOLD,
                name,
                f"balance {balance}, {held} held",
                weight=held - balance,
            )
        self._held(name, "money held", held, is_open=is_open)
        if not is_open:
            found = {
                "deposited": (deposited, expected.deposited),
                "captured": (captured, expected.captured),
                "refunded": (refunded, expected.refunded),
            }
            for what, (have, want) in found.items():
                self._report.equal(Invariant.CONSERVED, name, what, have, want)

    def _payment(self, order_id: str, record: Mapping[str, Any]) -> None:
        order, is_open = self._shop.orders.get(order_id), order_id in self._shop.open_orders
        if record["phase"] != "CAPTURED":
            if not is_open:
                self._report.add(
                    Invariant.NO_ORPHAN,
                    order_id,
                    "its money is held, but it has no open transaction",
                )
            return
        if order is None:
            if not is_open:
                text = (
                    f"{record['amount_minor']} minor units are captured, "
                    "but no order of that id has committed"
                )
                self._report.add(Invariant.PAID, order_id, text, weight=record["amount_minor"])
            return
        self._report.equal(
            Invariant.PAID, order_id, "captured", record["amount_minor"], order.amount_minor
        )
        if not is_open:
            net, price = (
                record["amount_minor"] - record["claimed_minor"],
                order.amount_minor - order.refunded_minor,
            )
            self._report.equal(Invariant.PAID, order_id, "captured less refunded", net, price)
        if record["account"] != order.customer:
            self._report.add(
                Invariant.PAID, order_id, f"{record['account']} has paid for {order.customer}"
            )


class _Shipping(_State):
    def check(self, state: Mapping[str, Any]) -> None:
        seen = set()
        for key, shipment in state.items():
            order_id = key.partition("/")[2]
            if shipment["phase"] == "DISPATCHED":
                seen.add(order_id)
                self._dispatched(order_id, shipment["units"])
            elif order_id not in self._shop.open_orders:
                self._report.add(
                    Invariant.NO_ORPHAN,
                    order_id,
                    "its shipment is held, but it has no open transaction",
                )
        self._missing("nothing was shipped", seen)

    def _dispatched(self, order_id: str, units: int) -> None:
        order = self._shop.orders.get(order_id)
        if order is None:
            self._unexpected("a parcel was shipped", order_id)
        else:
            self._report.equal(
                Invariant.EXACTLY_ONCE, order_id, "units shipped", units, order.units
            )


class _Notification(_State):
    def check(self, state: Mapping[str, Any]) -> None:
        seen: set[str] = set()
        messages = 0
        for key in state:
            order_id, _, channel = key.removeprefix("outbox/").rpartition("/")
            messages += 1
            order = self._shop.orders.get(order_id)
            if order is None:
                self._unexpected(f"its customer got a message by {channel}", order_id)
            elif channel == "email":
                seen.add(order_id)
            elif not order.phone:
                self._report.add(
                    Invariant.EXACTLY_ONCE,
                    order_id,
                    "an SMS was sent, but the order has no telephone number",
                )
        self._missing("its customer got no message", seen)
        self._report.counts["messages"] = messages


BANKS: Final = ("north_bank", "south_bank")
# Payer's and payee's bank by saga
DIRECTIONS: Final = {"transfer": BANKS, "transfer_back": BANKS[::-1]}
OPEN_ACCOUNTS: Final = "open_accounts"


class TransferInput(msgspec.Struct):
    """The fields of a transfer that determine balances."""

    payer: str
    payee: str
    amount_minor: int


class OpeningLine(msgspec.Struct, gc=False):
    """A deposit into one account."""

    account: str
    amount_minor: int


class OpeningInput(msgspec.Struct):
    """The input of `open_accounts`."""

    north: list[OpeningLine] = []
    south: list[OpeningLine] = []


class BankAccount(msgspec.Struct, gc=False):
    """Minor units of one account."""

    opened: int = 0
    sent: int = 0
    received: int = 0


# Bank and account
Name = tuple[str, str]
_TRANSFER = msgspec.msgpack.Decoder(TransferInput)
_OPENING = msgspec.msgpack.Decoder(OpeningInput)


class ExpectedBank:
    """The balances that the committed transactions give.

    Args:
        asked: keys whose amounts are kept.

    Attributes:
        accounts: by bank and name.
        amounts: amounts of decided transfers, by key.
        open_accounts: accounts that open transactions touch.
        used: whether there was any transaction of the bank.
    """

    def __init__(self, asked: Container[str]) -> None:
        self._asked = asked
        self.accounts: defaultdict[Name, BankAccount] = defaultdict(BankAccount)
        self.amounts: dict[str, int] = {}
        self.open_accounts: set[Name] = set()
        self.used = False

    def decided(self, begun: Begun, decision: Decision) -> None:
        """Apply a decision; see `read_log`."""
        banks = DIRECTIONS.get(begun.saga)
        if banks is not None:
            self.used = True
            data = _TRANSFER.decode(begun.input)
            if begun.key in self._asked:
                self.amounts[begun.key] = data.amount_minor
            if decision is Decision.COMMIT:
                self.accounts[banks[0], data.payer].sent += data.amount_minor
                self.accounts[banks[1], data.payee].received += data.amount_minor
        elif begun.saga == OPEN_ACCOUNTS and decision is Decision.COMMIT:
            self.used = True
            data_in = _OPENING.decode(begun.input)
            for bank, lines in zip(BANKS, (data_in.north, data_in.south), strict=True):
                for line in lines:
                    self.accounts[bank, line.account].opened += line.amount_minor

    def close(self, open_ones: Iterable[Begun]) -> None:
        """Note the accounts that open transactions touch."""
        for begun in open_ones:
            banks = DIRECTIONS.get(begun.saga)
            if banks is not None:
                data = _TRANSFER.decode(begun.input)
                self.open_accounts |= {(banks[0], data.payer), (banks[1], data.payee)}
            elif begun.saga == OPEN_ACCOUNTS:
                opening = _OPENING.decode(begun.input)
                for bank, lines in zip(BANKS, (opening.north, opening.south), strict=True):
                    self.open_accounts |= {(bank, line.account) for line in lines}


def check_bank(
    balances: ExpectedBank, ledgers: Mapping[str, LedgerView], report: CheckReport
) -> None:
    """Check the accounts of both banks.

    Args:
        balances: the expected balances; closed.
        ledgers: by service.
        report: gets what differs (C), is overdrawn (O), held without an open transaction (H), or
            unknown (K).
    """
    balance = 0
    seen: set[Name] = set()
    for bank in BANKS:
        for key, account in ledgers[bank].state().items():
            name = (bank, key.removeprefix("account/"))
            seen.add(name)
            balance += account["balance_minor"]
            _check_account(name, account, balances, report)
    for bank, account in balances.accounts.keys() - seen - balances.open_accounts:
        report.add(
            Invariant.KEPT,
            f"{bank} {account}",
            "committed transactions moved its money, but the bank does not know it",
        )
    if not balances.open_accounts:
        opened = sum(account.opened for account in balances.accounts.values())
        report.equal(Invariant.CONSERVED, "all accounts", "money of both banks", balance, opened)
    report.counts["accounts"] = len(seen)


def _check_account(
    name: Name, account: Mapping[str, Any], balances: ExpectedBank, report: CheckReport
) -> None:
    about = " ".join(name)
    balance, held, announced = (
        account["balance_minor"],
        account["held_minor"],
        account["announced_minor"],
    )
    if not 0 <= held <= balance:
        report.add(
            Invariant.NOT_OVERSOLD,
            about,
            f"a balance of {balance}, {held} of it held",
            weight=abs(held - balance),
        )
    if name in balances.open_accounts:
        return
    expected = balances.accounts.get(name, BankAccount())
    for what in ("opened", "sent", "received"):
        report.equal(
            Invariant.CONSERVED,
            about,
            f"minor units {what}",
            account[f"{what}_minor"],
            getattr(expected, what),
        )
    report.equal(
        Invariant.CONSERVED,
        about,
        "balance",
        balance,
        expected.opened + expected.received - expected.sent,
    )
    if held or announced:
        text = f"{held} held and {announced} announced, but no transaction of it is open"
        report.add(Invariant.NO_ORPHAN, about, text, weight=held + announced)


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
_HELD_STATES: Final = frozenset({"PREPARED", "COMMITTED", "ROLLED_BACK"})


class NeverNegativeCheck:
    """Collects what every row took and gave, then checks it; a `RowCheck`.

    The moves are in a temporary database, not in memory.
    """

    def __init__(self, report: CheckReport) -> None:
        self._report = report
        self._database = scratch_database()
        self._database.executescript(_SCHEMA + "BEGIN;")
        self._moves: list[tuple[str, int, int]] = []

    def row(self, service: str, row: LedgerRow) -> None:
        """See `RowCheck.row`."""
        moving = _MOVES.get((service, row.operation))
        # A tombstone has no request
        if moving is None or not isinstance(row.request, dict):
            return
        if row.state == "REFUSED":
            seen = [
                (f"{service} {name}", row.prepared_ms, units, row.transaction)
                for name, units in _seen(service, row)
            ]
            self._database.executemany("INSERT INTO seen VALUES (?, ?, ?, ?)", seen)
        elif moving:
            self._take(service, row)
        elif row.state == "COMMITTED":
            self._moves += [
                (f"{service} {name}", row.finished_ms, units)
                for name, units in units_of(service, row)
            ]
        if len(self._moves) >= _CHUNK:
            self._store()

    def finish(self, ledgers: Mapping[str, LedgerView]) -> None:
        """Check every state, the numbers that refusals report, and the final state."""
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
        below = self._database.execute(
            "SELECT name, ms, available FROM running WHERE available < 0 ORDER BY ms, name"
        )
        for name, ms, available in below:
            self._report.add(
                Invariant.NOT_OVERSOLD, name, f"{available} available at {ms} ms", weight=-available
            )
        for name, ms, units, txn, least, most in self._database.execute(_WRONGLY_SEEN):
            text = (
                f"{txn} was refused at {ms} ms because {units} were available, "
                f"but the ledger allows {least} to {most}"
            )
            self._report.add(
                Invariant.NOT_OVERSOLD, name, text, weight=max(least - units, units - most)
            )
        self._compare(ledgers)

    def _compare(self, ledgers: Mapping[str, LedgerView]) -> None:
        ends = dict(self._database.execute("SELECT name, SUM(units) FROM moves GROUP BY name"))
        for name, available in _available(ledgers):
            self._report.equal(
                Invariant.REPLAYED, name, "available in the state", available, ends.pop(name, 0)
            )
        for name, available in ends.items():
            self._report.equal(Invariant.REPLAYED, name, "available in the state", 0, available)

    def _take(self, service: str, row: LedgerRow) -> None:
        if row.state not in _HELD_STATES:
            return
        for name, units in units_of(service, row):
            self._moves.append((f"{service} {name}", row.prepared_ms, -units))
            if row.state == "ROLLED_BACK":
                self._moves.append((f"{service} {name}", row.finished_ms, units))

    def _store(self) -> None:
        self._database.executemany("INSERT INTO moves VALUES (?, ?, ?)", self._moves)
        self._moves.clear()


# True: it takes when prepared; False: it gives when committed
_MOVES: Final = {
    ("inventory", "reserve"): True,
    ("inventory", "restock"): False,
    ("inventory", "receive"): False,
    ("payment", "authorize"): True,
    ("payment", "refund"): False,
    ("payment", "deposit"): False,
}


def units_of(service: str, row: LedgerRow) -> Iterator[tuple[str, int]]:
    """Yield units by SKU, or minor units by account, of one row of inventory or payment.

    A name may come several times.
    """
    request: Mapping[str, Any] = row.request
    if "lines" not in request:
        yield request["account"], request["amount_minor"]
    elif service == "payment":
        yield from ((line["account"], line["amount_minor"]) for line in request["lines"])
    elif row.operation == "receive":
        yield from ((line["sku"], line["quantity"]) for line in request["lines"])
    elif request.get("to_stock", True):
        yield from ((sku, quantity) for sku, quantity in request["lines"])


def _seen(service: str, row: LedgerRow) -> Iterator[tuple[str, int]]:
    """Yield what was available when a refusal was made, by its message."""
    if service == "inventory":
        yield from (
            (sku, int(available)) for sku, available in _SHORT_OF_STOCK.findall(row.message)
        )
    else:
        for short in _SHORT_OF_MONEY.findall(row.message):
            yield row.request["account"], row.request["amount_minor"] - int(short)


def _available(ledgers: Mapping[str, LedgerView]) -> Iterator[tuple[str, int]]:
    if "inventory" in ledgers:
        for key, value in ledgers["inventory"].state().items():
            if key.startswith("sku/"):
                yield f"inventory {key.removeprefix('sku/')}", value[0] - value[1]
    if "payment" in ledgers:
        for key, value in ledgers["payment"].state().items():
            if key.startswith("account/"):
                yield (
                    f"payment {key.removeprefix('account/')}",
                    value["balance_minor"] - value["held_minor"],
                )
