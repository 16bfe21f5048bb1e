"""The floor benchmark, in which one plain process stores raytx's records with group commit.

The process writes the same log records, ledger rows and values as a deployment, into the product's
own tables. It computes checksums, checks ownership and calls `fsync` once per commit, but it has no
protocol, messages or handlers. Any time that raytx needs beyond the floor is the cost of being
distributed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from benchmarks import orders
from benchmarks.inspection import check_audit, size_of
from benchmarks.run_plan import Measured, Plan, data_directory
from benchmarks.stores import BaselineStores
from raytx.actors.runtime.steps.ledger import Key, Row, RowState
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.shop import card_fingerprint
from raytx.loadgen.clients.cpu_usage import CLIENT
from raytx.orchestrator.runtime.actor import collect_garbage_rarely
from raytx.orchestrator.wire.ids import fingerprint_of
from raytx.orchestrator.wire.records import Begun, Decided, Decision, Ended


def run(plan: Plan) -> Measured:
    """Run a plan; `concurrency` orders are committed together."""
    workload = orders.workload_of(plan)
    placed: list[dict[str, Any]] = [
        workload.work(number).input for number in range(plan.warm_up + plan.orders)
    ]
    with data_directory(plan) as data:
        with BaselineStores(data, _now_ms) as stores:
            stores.seed(workload)
            writer = OrderWriter(stores)
            # Use the same garbage collection setting as the actors. Otherwise garbage collection of
            # the pregenerated orders takes a fifth of the time.
            collect_garbage_rarely()
            _write(writer, placed[: plan.warm_up], plan.concurrency)
            wall_s, cpu_s = _write(writer, placed[plan.warm_up :], plan.concurrency)
        measured = Measured(
            ok=True,
            orders=plan.orders,
            committed=plan.orders,
            wall_s=wall_s,
            cpu_us_per_order={CLIENT: cpu_s * 1e6 / plan.orders},
        )
        check_audit(measured, data, stores.app)
    return measured


def _write(writer: OrderWriter, placed: list[dict[str, Any]], group: int) -> tuple[float, float]:
    """Write the orders in groups; return the wall time and the CPU time in seconds."""
    wall_s = time.perf_counter()
    cpu_s = time.process_time()
    for first in range(0, len(placed), group):
        writer.write(placed[first : first + group])
    writer.finish()
    return time.perf_counter() - wall_s, time.process_time() - cpu_s


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


GROUP = 2_000
# The age of the newest stored transaction. A deployment's ids must be newer than that transaction.
MARGIN_MS = 1_000


def write_history(
    data: Path,
    transactions: int,
    *,
    plan: Plan,
    span_ms: int,
    progress: Callable[[str], None] = lambda _: None,
) -> float:
    """Write orders spread evenly over the last `span_ms`, and return the bytes on disk per order.

    A deployment whose retention is `span_ms` then purges at its steady-state rate from the start.
    """
    workload = orders.workload_of(Plan(orders=transactions, lines=plan.lines, seed=plan.seed))
    begin_ms = _now_ms() - span_ms
    # Start with one idle retention period, because a new log has no watermark until that period has
    # passed.
    written = -2 * transactions

    def past_ms() -> int:
        return begin_ms + (span_ms - MARGIN_MS) * written // transactions

    with BaselineStores(data, past_ms, span_ms) as stores:
        written = 0
        stores.seed(workload)
        writer = OrderWriter(stores)
        for written in range(0, transactions, GROUP):
            numbers = range(written, min(written + GROUP, transactions))
            writer.write([workload.work(number).input for number in numbers])
            if written and written % (100 * GROUP) == 0:
                progress(f"{written:,} of {transactions:,} transactions written")
        writer.finish()
    return size_of(data) / transactions


_encode = msgspec.msgpack.Encoder().encode
RESERVE = "reserve"
AUTHORIZE = "authorize"
SHIP = "ship"
NOTIFY = "notify"
# The service and operation of each step.
OPERATIONS: Mapping[str, tuple[str, str]] = {
    RESERVE: ("inventory", "reserve"),
    AUTHORIZE: ("payment", "authorize"),
    SHIP: ("shipping", "create"),
    NOTIFY: ("notification", "send"),
}
PREPARED = RowState.PREPARED
COMMITTED = RowState.COMMITTED
DONE = RowState.DONE
WAREHOUSE = "main"

Plain = dict[str, Any]
Rows = Mapping[Key, Row]
Values = dict[str, bytes]


class OrderWriter:
    """Writes the same records, rows and values as a deployment, in the same order."""

    def __init__(self, stores: BaselineStores) -> None:
        self._stores = stores
        self._saga = stores.app.saga("place_order")
        self._stock = _decoded(stores.services["inventory"], "sku/")
        self._accounts = _decoded(stores.services["payment"], "account/")
        self._ended: list[Ended] = []

    def write(self, orders: Sequence[Mapping[str, Any]]) -> None:
        """Write one group of orders.

        The group's Ended records are written with the next group, or by `finish`.
        """
        stores = self._stores
        now_ms = self._stores.now_ms()
        begun = [
            stores.begun(self._saga, order["order_id"], _encode(order), order["order_id"], now_ms)
            for order in orders
        ]
        placed = [_Placed(*both) for both in zip(begun, orders, strict=True)]
        stores.append([*self._ended, *begun])
        reserved = self._insert(placed, RESERVE, PREPARED, self._reserved(placed))
        authorized = self._insert(placed, AUTHORIZE, PREPARED, self._authorized(placed))
        created = self._insert(placed, SHIP, PREPARED, _shipments(placed, "CREATED"))
        stores.append([Decided(record.transaction, Decision.COMMIT, now_ms) for record in begun])
        self._commit(RESERVE, reserved, self._sold(placed))
        self._commit(AUTHORIZE, authorized, self._captured(placed))
        self._commit(SHIP, created, _shipments(placed, "DISPATCHED"))
        self._insert(placed, NOTIFY, DONE, _outbox(placed))
        self._ended = [Ended(record.transaction, now_ms) for record in begun]

    def finish(self) -> None:
        if self._ended:
            self._stores.append(self._ended)
            self._ended = []

    def _insert(
        self, placed: Sequence[_Placed], step: str, state: RowState, values: Values
    ) -> Rows:
        rows = {(order.transaction, step): _row(order, step, state) for order in placed}
        self._store(step, rows, {}, values)
        return rows

    def _commit(self, step: str, held: Rows, values: Values) -> None:
        rows = {
            key: replace(row, state=COMMITTED, finished_ms=row.prepared_ms)
            for key, row in held.items()
        }
        self._store(step, rows, held, values)

    def _store(self, step: str, rows: Rows, was: Rows, values: Values) -> None:
        store = self._stores.services[OPERATIONS[step][0]]
        store.begin()
        store.write(rows, was, values, {})
        # Bypass the store's own commit, which updates caches that this benchmark never reads.
        store.tables.commit()

    def _reserved(self, placed: Sequence[_Placed]) -> Values:
        touched: dict[str, list[int]] = {}
        for order in placed:
            for sku, quantity in order.units.items():
                stock = touched[f"sku/{sku}"] = self._stock[f"sku/{sku}"]
                stock[1] += quantity
        return {key: _encode(stock) for key, stock in touched.items()} | {
            f"order/{other.order_id}": _RESERVED for other in placed
        }

    def _sold(self, placed: Sequence[_Placed]) -> Values:
        touched: dict[str, list[int]] = {}
        values: Values = {}
        for order in placed:
            for sku, quantity in order.units.items():
                stock = touched[f"sku/{sku}"] = self._stock[f"sku/{sku}"]
                stock[0] -= quantity
                stock[1] -= quantity
                stock[2] += quantity
            values[f"order/{order.order_id}"] = _encode(order.sold)
        return values | {key: _encode(stock) for key, stock in touched.items()}

    def _authorized(self, placed: Sequence[_Placed]) -> Values:
        touched: dict[str, dict[str, Any]] = {}
        values: Values = {}
        for order in placed:
            key = f"account/{order.customer}"
            account = touched[key] = self._accounts[key]
            account["held_minor"] += order.amount_minor
            values[f"payment/{order.order_id}"] = _encode({"phase": "HELD", **order.payment})
        return values | {key: _encode(account) for key, account in touched.items()}

    def _captured(self, placed: Sequence[_Placed]) -> Values:
        touched: dict[str, dict[str, Any]] = {}
        values: Values = {}
        for order in placed:
            amount = order.amount_minor
            key = f"account/{order.customer}"
            account = touched[key] = self._accounts[key]
            account["held_minor"] -= amount
            account["balance_minor"] -= amount
            account["captured_minor"] += amount
            values[f"payment/{order.order_id}"] = _encode({"phase": "CAPTURED", **order.payment})
        return values | {key: _encode(account) for key, account in touched.items()}


_RESERVED = _encode("RESERVED")


def _shipments(placed: Sequence[_Placed], phase: str) -> Values:
    return {
        f"shipment/{order.order_id}": _encode({"phase": phase, **order.shipment})
        for order in placed
    }


def _outbox(placed: Sequence[_Placed]) -> Values:
    return {
        f"outbox/{order.order_id}/{channel}": _encode(message)
        for order in placed
        for channel, message in order.messages.items()
    }


def _row(one: _Placed, step: str, state: RowState) -> Row:
    request, result = one.steps[step]
    payload = _encode(request)
    operation = OPERATIONS[step][1]
    return Row(
        one.transaction,
        step,
        operation,
        state,
        fingerprint_of(operation, payload),
        payload,
        _encode(result),
        code="",
        message="",
        attempts=1,
        prepared_ms=one.at_ms,
        finished_ms=0 if state is PREPARED else one.at_ms,
    )


def _decoded(store: Store, prefix: str) -> dict[str, Any]:
    keys = [key for key in store.sorted_keys() if key.startswith(prefix)]
    return {key: msgspec.msgpack.decode(store.value(key) or b"") for key in keys}


class _Placed:
    """The requests, results and values that the shop's handlers would produce for an order."""

    def __init__(self, begun: Begun, order: Mapping[str, Any]) -> None:
        self.transaction = begun.transaction
        self.at_ms = begun.began_ms
        self.order_id = order["order_id"]
        self.customer = order["customer"]
        self.amount_minor = order["amount_minor"]
        self.currency = order["currency"]
        self.units: dict[str, int] = {}
        self.tracking = _code("T", self.order_id, b"tracking")
        self.steps = {
            RESERVE: self._reserve(order["lines"]),
            AUTHORIZE: self._authorize(order["card_token"]),
            SHIP: self._ship(order["address"]),
            NOTIFY: self._notify(order["email"], order["phone"]),
        }

    def _reserve(self, lines: Sequence[Plain]) -> tuple[Plain, Plain]:
        units = self.units
        costs = dict[str, list[list[int]]]()
        for line in lines:
            sku = line["sku"]
            quantity = line["quantity"]
            units[sku] = units.get(sku, 0) + quantity
            costs.setdefault(sku, []).append([quantity, quantity * line["unit_price_minor"]])
        self.sold = {"sold": units, "claimed": {}, "returns": [], "costs": costs, "refunded": {}}
        self._allocated = {"warehouse": WAREHOUSE, "allocation": list(units.items())}
        request = {
            "order_id": self.order_id,
            "lines": [(line["sku"], line["quantity"]) for line in lines],
            "costs_minor": [line["quantity"] * line["unit_price_minor"] for line in lines],
            "fees_minor": 0,
        }
        return request, self._allocated

    def _authorize(self, card_token: str) -> tuple[Plain, Plain]:
        self._money = money = {"amount_minor": self.amount_minor, "currency": self.currency}
        self.payment = {"account": self.customer, **money, "claimed_minor": 0, "returns": []}
        request = {"order_id": self.order_id, "account": self.customer, **money}
        request["card_fingerprint"] = card_fingerprint(card_token)
        return request, {"authorization": _code("A", self.order_id, b"authorization"), **money}

    def _ship(self, address: Plain) -> tuple[Plain, Plain]:
        result = {"tracking": self.tracking, "units": sum(self.units.values())}
        self.shipment = {**result, "address": list(address.values())}
        return {"order_id": self.order_id, "address": address, **self._allocated}, result

    def _notify(self, email: str, phone: str | None) -> tuple[Plain, Plain]:
        amount = f"{self.amount_minor // 100}.{self.amount_minor % 100:02d} {self.currency}"
        text = f"Order {self.order_id} is confirmed: {amount}, tracking number {self.tracking}"
        self.messages = {"email": [email, text]} | ({} if phone is None else {"sms": [phone, text]})
        request = {"order_id": self.order_id, "tracking": self.tracking, **self._money}
        return {**request, "email": email, "phone": phone}, {"channels": list(self.messages)}


def _code(letter: str, order_id: str, person: bytes) -> str:
    return letter + blake2b(order_id.encode(), digest_size=6, person=person).hexdigest().upper()
