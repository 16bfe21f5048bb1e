"""The floor: one plain process that makes the same records durable, with group commit.

It writes the same log records, ledger rows and values into the product's own tables, with
checksums, the check of the owner and an `fsync` per commit, but has no protocol, messages or
handlers. What raytx takes beyond it is the price of being distributed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from benchmarks import orders
from benchmarks.inspection import check_audit, size_of
from benchmarks.run_plan import Measured, Plan, data_directory
from benchmarks.stores import BaselineStores
from raytx.actors.runtime.ledger import Key, Row, RowState
from raytx.actors.runtime.store import Store
from raytx.actors.shop import card_fingerprint
from raytx.loadgen.clients.cpu_usage import CLIENT
from raytx.orchestrator.core.ids import fingerprint_of
from raytx.orchestrator.core.records import Begun, Decided, Decision, Ended
from raytx.orchestrator.runtime.actor import collect_garbage_rarely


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
            # As the actors do: otherwise garbage collection of the prepared orders takes a fifth of
            # the time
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
    wall_s, cpu_s = time.perf_counter(), time.process_time()
    for first in range(0, len(placed), group):
        writer.write(placed[first : first + group])
    writer.finish()
    return time.perf_counter() - wall_s, time.process_time() - cpu_s


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


GROUP = 2_000
# Age of the newest transaction: the ids of a deployment must be newer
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
    clock = _Past(time.time_ns() // 1_000_000 - span_ms, span_ms - MARGIN_MS, transactions)
    # The log is idle for a period first, since a new log has no watermark until then
    clock.written = -2 * transactions
    with BaselineStores(data, clock.now_ms, span_ms) as stores:
        clock.written = 0
        stores.seed(workload)
        writer = OrderWriter(stores)
        for first in range(0, transactions, GROUP):
            count = min(GROUP, transactions - first)
            clock.written = first
            writer.write([workload.work(number).input for number in range(first, first + count)])
            if first and first % (100 * GROUP) == 0:
                progress(f"{first:,} of {transactions:,} transactions written")
        writer.finish()
    return size_of(data) / transactions


class _Past:
    def __init__(self, begin_ms: int, span_ms: int, transactions: int) -> None:
        self._begin_ms, self._span_ms, self._transactions = begin_ms, span_ms, transactions
        self.written = 0

    def now_ms(self) -> int:
        return self._begin_ms + self._span_ms * self.written // self._transactions


_encode = msgspec.msgpack.Encoder().encode
RESERVE, AUTHORIZE, SHIP, NOTIFY = "reserve", "authorize", "ship", "notify"
# Service and operation by step
OPERATIONS: Mapping[str, tuple[str, str]] = {
    RESERVE: ("inventory", "reserve"),
    AUTHORIZE: ("payment", "authorize"),
    SHIP: ("shipping", "create"),
    NOTIFY: ("notification", "send"),
}
PREPARED, COMMITTED, DONE = RowState.PREPARED, RowState.COMMITTED, RowState.DONE
_NOTHING: Mapping[Key, Row] = {}

Values = dict[str, bytes]


class _Placed(NamedTuple):
    """An order whose transaction has not ended."""

    begun: Begun
    content: OrderContent


class OrderWriter:
    """Writes the same records, rows and values as a deployment, in the same order."""

    def __init__(self, stores: BaselineStores) -> None:
        self._stores, self._saga = stores, stores.app.saga("place_order")
        inventory, payment = stores.services["inventory"], stores.services["payment"]
        self._stock = {
            key: _decoded(inventory, key)
            for key in inventory.sorted_keys()
            if key.startswith("sku/")
        }
        self._accounts = {
            key: _decoded(payment, key)
            for key in payment.sorted_keys()
            if key.startswith("account/")
        }
        self._ended: list[Ended] = []
        self._held: dict[str, dict[Key, Row]] = {}

    def write(self, orders: Sequence[Mapping[str, Any]]) -> None:
        """Write one group; its Ended records are written with the next one, or by `finish`."""
        now_ms = self._stores.now_ms()
        placed = [_Placed(self._begun(order, now_ms), content_of(order)) for order in orders]
        self._stores.append([*self._ended, *(one.begun for one in placed)])
        self._prepare(placed, RESERVE, now_ms, self._reserved)
        self._prepare(placed, AUTHORIZE, now_ms, self._authorized)
        self._prepare(placed, SHIP, now_ms, _created)
        self._stores.append(
            [Decided(one.begun.transaction, Decision.COMMIT, now_ms) for one in placed]
        )
        self._commit(RESERVE, now_ms, self._sold(placed))
        self._commit(AUTHORIZE, now_ms, self._captured(placed))
        self._commit(SHIP, now_ms, _shipments(placed, "DISPATCHED"))
        self._perform(placed, now_ms)
        self._ended = [Ended(one.begun.transaction, now_ms) for one in placed]

    def finish(self) -> None:
        if self._ended:
            self._stores.append(self._ended)
            self._ended = []

    def _begun(self, order: Mapping[str, Any], now_ms: int) -> Begun:
        order_id = order["order_id"]
        return self._stores.begun(self._saga, order_id, _encode(order), order_id, now_ms)

    def _prepare(
        self,
        placed: Sequence[_Placed],
        step: str,
        now_ms: int,
        values: Callable[[Sequence[_Placed]], Values],
    ) -> None:
        service, _ = OPERATIONS[step]
        rows = {(one.begun.transaction, step): _row(one, step, PREPARED, now_ms) for one in placed}
        self._held[step] = rows
        self._store(service, rows, _NOTHING, values(placed))

    def _commit(self, step: str, now_ms: int, values: Values) -> None:
        service, _ = OPERATIONS[step]
        held = self._held.pop(step)
        rows = {key: _finished(row, now_ms) for key, row in held.items()}
        self._store(service, rows, held, values)

    def _perform(self, placed: Sequence[_Placed], now_ms: int) -> None:
        service, _ = OPERATIONS[NOTIFY]
        rows = {(one.begun.transaction, NOTIFY): _row(one, NOTIFY, DONE, now_ms) for one in placed}
        values = {
            f"outbox/{one.content.order_id}/{channel}": _encode(message)
            for one in placed
            for channel, message in one.content.messages.items()
        }
        self._store(service, rows, _NOTHING, values)

    def _store(
        self, service: str, rows: Mapping[Key, Row], was: Mapping[Key, Row], values: Values
    ) -> None:
        store = self._stores.services[service]
        store.begin()
        store.write(rows, was, values, {})
        # Without the store's own commit, which updates caches that are not read here
        store.tables.commit()

    def _reserved(self, placed: Sequence[_Placed]) -> Values:
        touched: dict[str, list[int]] = {}
        for one in placed:
            for sku, quantity in one.content.units.items():
                stock = touched[f"sku/{sku}"] = self._stock[f"sku/{sku}"]
                stock[1] += quantity
        return {key: _encode(stock) for key, stock in touched.items()} | {
            f"order/{one.content.order_id}": _RESERVED for one in placed
        }

    def _sold(self, placed: Sequence[_Placed]) -> Values:
        touched: dict[str, list[int]] = {}
        values: Values = {}
        for one in placed:
            for sku, quantity in one.content.units.items():
                stock = touched[f"sku/{sku}"] = self._stock[f"sku/{sku}"]
                stock[0] -= quantity
                stock[1] -= quantity
                stock[2] += quantity
            values[f"order/{one.content.order_id}"] = _encode(one.content.sold)
        return values | {key: _encode(stock) for key, stock in touched.items()}

    def _authorized(self, placed: Sequence[_Placed]) -> Values:
        touched: dict[str, dict[str, Any]] = {}
        values: Values = {}
        for one in placed:
            key = f"account/{one.content.customer}"
            account = touched[key] = self._accounts[key]
            account["held_minor"] += one.content.amount_minor
            values[f"payment/{one.content.order_id}"] = _encode(
                {"phase": "HELD", **one.content.payment}
            )
        return values | {key: _encode(account) for key, account in touched.items()}

    def _captured(self, placed: Sequence[_Placed]) -> Values:
        touched: dict[str, dict[str, Any]] = {}
        values: Values = {}
        for one in placed:
            amount = one.content.amount_minor
            key = f"account/{one.content.customer}"
            account = touched[key] = self._accounts[key]
            account["held_minor"] -= amount
            account["balance_minor"] -= amount
            account["captured_minor"] += amount
            values[f"payment/{one.content.order_id}"] = _encode(
                {"phase": "CAPTURED", **one.content.payment}
            )
        return values | {key: _encode(account) for key, account in touched.items()}


_RESERVED = _encode("RESERVED")


def _created(placed: Sequence[_Placed]) -> Values:
    return _shipments(placed, "CREATED")


def _shipments(placed: Sequence[_Placed], phase: str) -> Values:
    return {
        f"shipment/{one.content.order_id}": _encode({"phase": phase, **one.content.shipment})
        for one in placed
    }


def _row(one: _Placed, step: str, state: RowState, now_ms: int) -> Row:
    request, result = one.content.steps[step]
    payload = _encode(request)
    operation = OPERATIONS[step][1]
    return Row(
        one.begun.transaction,
        step,
        operation,
        state,
        fingerprint_of(operation, payload),
        payload,
        _encode(result),
        "",
        "",
        1,
        now_ms,
        0 if state is PREPARED else now_ms,
    )


def _finished(row: Row, now_ms: int) -> Row:
    return Row(
        row.transaction,
        row.step,
        row.operation,
        COMMITTED,
        row.fingerprint,
        row.request,
        row.result,
        row.code,
        row.message,
        row.attempts,
        row.prepared_ms,
        now_ms,
    )


def _decoded(store: Store, key: str) -> Any:
    value = store.value(key)
    assert value is not None
    return msgspec.msgpack.decode(value)


WAREHOUSE = "main"
Plain = dict[str, Any]


class StepContent(NamedTuple):
    request: Plain
    result: Plain


class OrderContent(NamedTuple):
    order_id: str
    customer: str
    amount_minor: int
    sold: Plain
    units: dict[str, int]
    steps: dict[str, StepContent]
    payment: Plain
    shipment: Plain
    messages: dict[str, list[str]]


def content_of(order: Mapping[str, Any]) -> OrderContent:
    order_id, customer = order["order_id"], order["customer"]
    amount, currency = order["amount_minor"], order["currency"]
    units: dict[str, int] = {}
    costs: dict[str, list[list[int]]] = {}
    for line in order["lines"]:
        units[line["sku"]] = units.get(line["sku"], 0) + line["quantity"]
        costs.setdefault(line["sku"], []).append(
            [line["quantity"], line["quantity"] * line["unit_price_minor"]]
        )
    allocation = list(units.items())
    tracking = _code("T", order_id, b"tracking")
    steps = {
        RESERVE: StepContent(
            {
                "order_id": order_id,
                "lines": [(line["sku"], line["quantity"]) for line in order["lines"]],
                "costs_minor": [
                    line["quantity"] * line["unit_price_minor"] for line in order["lines"]
                ],
                "fees_minor": 0,
            },
            {"warehouse": WAREHOUSE, "allocation": allocation},
        ),
        AUTHORIZE: _authorization(order),
        SHIP: StepContent(
            {
                "order_id": order_id,
                "address": order["address"],
                "warehouse": WAREHOUSE,
                "allocation": allocation,
            },
            {"tracking": tracking, "units": sum(units.values())},
        ),
    }
    messages = _messages(order, tracking)
    steps[NOTIFY] = _notification(order, tracking, messages)
    return OrderContent(
        order_id,
        customer,
        amount,
        {"sold": units, "claimed": {}, "returns": [], "costs": costs, "refunded": {}},
        units,
        steps,
        payment={
            "account": customer,
            "amount_minor": amount,
            "currency": currency,
            "claimed_minor": 0,
            "returns": [],
        },
        shipment={
            "tracking": tracking,
            "units": sum(units.values()),
            "address": list(order["address"].values()),
        },
        messages=messages,
    )


def _authorization(order: Mapping[str, Any]) -> StepContent:
    amount, currency = order["amount_minor"], order["currency"]
    return StepContent(
        {
            "order_id": order["order_id"],
            "account": order["customer"],
            "amount_minor": amount,
            "currency": currency,
            "card_fingerprint": card_fingerprint(order["card_token"]),
        },
        {
            "authorization": _code("A", order["order_id"], b"authorization"),
            "amount_minor": amount,
            "currency": currency,
        },
    )


def _notification(
    order: Mapping[str, Any], tracking: str, messages: Mapping[str, list[str]]
) -> StepContent:
    return StepContent(
        {
            "order_id": order["order_id"],
            "tracking": tracking,
            "amount_minor": order["amount_minor"],
            "currency": order["currency"],
            "email": order["email"],
            "phone": order["phone"],
        },
        {"channels": list(messages)},
    )


def _messages(order: Mapping[str, Any], tracking: str) -> dict[str, list[str]]:
    amount = order["amount_minor"]
    text = (
        f"Order {order['order_id']} is confirmed: "
        f"{amount // 100}.{amount % 100:02d} {order['currency']}, "
        f"tracking number {tracking}"
    )
    by_sms = {} if order["phone"] is None else {"sms": [order["phone"], text]}
    return {"email": [order["email"], text]} | by_sms


def _code(letter: str, order_id: str, person: bytes) -> str:
    return letter + blake2b(order_id.encode(), digest_size=6, person=person).hexdigest().upper()
