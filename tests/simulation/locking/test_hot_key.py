"""Half of all orders want one scarce SKU; checks fairness, latency and the other orders.

The production core and the shop's own services run in ticks of 20 ms of virtual time. A service
handles a limited number of messages per tick, so that a queue can form. `complaints` checks the
run, and is itself tested against three faulty shops.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work, finish_first
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import NotYet, Refused, State
from raytx.actors.shop import open_books, place_order
from raytx.actors.shop.inventory import Inventory, Reserved, ReserveRequest
from raytx.actors.shop.notification import Notification
from raytx.actors.shop.payment import Payment
from raytx.actors.shop.shipping import Shipping
from raytx.definitions.saga import Saga
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.service_tables import MemoryServiceTables
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import OutcomeStatus, SubmitRequest
from raytx.wire.records import Decided

SLICE_MS = 20
# The number of orders that arrive at once, enough to form a queue.
BURST = 80
# The ticks between bursts, which gives 200 orders per second.
PAUSE_SLICES = 20
ORDERS = 800
# The stock of the hot SKU. Demand is four times as high.
STOCK = 100
# One in this many orders cannot be paid, so its reserved stock becomes available again.
POOR_EVERY = 7
# The messages that a service handles per tick, which is twice the average load.
CAPACITY = 24
COLD = [f"2242{n}" for n in range(8)]
HOT = "85123A"
CLIENTS = 10
# This allows six ticks for the protocol, plus time in a queue.
LATENCY_MS_MAX = 500
# The number of units by which a client may deviate from its fair share.
UNFAIR_MAX = 4

Order = Callable[[list[Work]], list[Work]]


@dataclass
class PlacedOrder:
    """One order, with the time it was placed and its outcome."""

    number: int
    hot: bool
    client: int
    placed_ms: int
    answered_ms: int = 0
    committed: bool = False
    code: str = ""


class Shop:
    """Runs the services and the core tick by tick."""

    def __init__(self, inventory: Inventory, order: Order) -> None:
        services = [inventory, Payment(), Shipping(), Notification()]
        self.stores = {
            service.name: Store(MemoryServiceTables(Journal(service.name))) for service in services
        }
        self.runners = {s.name: RoundRunner(s.name, s.bound, self.stores[s.name]) for s in services}
        self.queues: dict[str, deque[Work]] = {service.name: deque() for service in services}
        self.order = order
        self.core = Coordinator(
            {(saga.name, saga.version): saga for saga in (place_order, open_books)}, open_max=2_048
        )
        self.core.take_partitions(dict.fromkeys(range(256), 1), [], 0)
        self.now_ms = 0
        self.orders: dict[int, PlacedOrder] = {}
        self.pending = Effects()
        self.least_available = STOCK
        self._submit(
            -1,
            open_books,
            {
                "stock": [
                    {"sku": HOT, "quantity": STOCK},
                    *({"sku": sku, "quantity": 10_000} for sku in COLD),
                ],
                "accounts": [
                    {"account": "rich", "amount_minor": 10**9},
                    {"account": "poor", "amount_minor": 0},
                ],
            },
        )
        while self.core.open_count:
            self.run_slice()

    def place(self, number: int) -> None:
        hot = number % 2 == 0
        self.orders[number] = PlacedOrder(number, hot, number // 2 % CLIENTS, self.now_ms)
        self._submit(
            number,
            place_order,
            {
                "order_id": f"order-{number}",
                "customer": "rich" if number % POOR_EVERY else "poor",
                "amount_minor": 255,
                "lines": [
                    {
                        "sku": HOT if hot else COLD[number % len(COLD)],
                        "quantity": 1,
                        "unit_price_minor": 255,
                    }
                ],
                "card_token": "tok_visa",
                "email": "buyer@example.org",
                "address": {
                    "name": "A. Buyer",
                    "street": "1 High Street",
                    "city": "London",
                    "country": "GB",
                },
            },
        )

    def run_slice(self) -> None:
        """Advance 20 ms: deliver sent messages, make appends durable, and run due work."""
        effects = self.pending
        self.pending = Effects()
        self.now_ms += SLICE_MS
        for service, commands in effects.commands.items():
            self.queues[service].extend(Work(command, "shard-0") for command in commands)
        for service in self.queues:
            self._work_off(service)
        stored = [
            (r, AppendResult(AppendStatus.STORED, r if isinstance(r, Decided) else None))
            for r in effects.records
        ]
        self.pending.include(self.core.appended(stored, self.now_ms))
        for waiter, outcome in effects.outcomes:
            if waiter.number >= 0:
                told = self.orders[waiter.number]
                told.answered_ms = self.now_ms
                told.code = outcome.code
                told.committed = outcome.status is OutcomeStatus.COMMITTED
        self.pending.include(self.core.tick(self.now_ms))
        on_hand, reserved, *_ = self.hot()
        self.least_available = min(self.least_available, on_hand - reserved, on_hand, reserved)

    def hot(self) -> list[int]:
        """[on hand, reserved, sold, returned, received] of the hot SKU."""
        value = self.stores["inventory"].value(f"sku/{HOT}")
        return [STOCK, 0, 0, 0, 0] if value is None else msgspec.msgpack.decode(value)

    def _work_off(self, service: str) -> None:
        queue = self.queues[service]
        if not queue:
            return
        works = self.order(list(queue))
        queue.clear()
        queue.extend(works[CAPACITY:])
        outcomes = self.runners[service].run(works[:CAPACITY], Retention(), self.now_ms)
        self.pending.include(
            self.core.receive([o.reply for o in outcomes if o.reply is not None], self.now_ms)
        )

    def _submit(self, number: int, saga: Saga, data: dict[str, Any]) -> None:
        request = SubmitRequest(
            number, f"k{number}", saga.name, saga.encode_input(data), duration_ms=0
        )
        self.pending.include(self.core.submit([(ReplyTo("client", number), request)], self.now_ms))


def trade(inventory: Inventory | None = None, order: Order = finish_first) -> Shop:
    """Submit orders in bursts regardless of their outcomes, then require all to end."""
    shop = Shop(inventory or Inventory(), order)
    for first in range(0, ORDERS, BURST):
        for number in range(first, first + BURST):
            shop.place(number)
        for _ in range(PAUSE_SLICES):
            shop.run_slice()
    for _ in range(40_000 // SLICE_MS):
        if not shop.core.open_count:
            break
        shop.run_slice()
    return shop


def complaints(shop: Shop) -> list[str]:
    """Return the ways in which the shop mistreated its customers, if any."""
    told = list(shop.orders.values())
    hot = [t for t in told if t.hot]
    cold = [t for t in told if not t.hot]
    found = [f"order {t.number} was not answered" for t in told if not t.answered_ms]
    if shop.least_available < 0:
        found.append(f"oversold: {shop.least_available} available")
    sold = [t.number for t in hot if t.committed]
    if shop.hot()[:3] != [0, 0, STOCK] or len(sold) != STOCK:
        found.append(f"{len(sold)} of {STOCK} were sold, the stock says {shop.hot()}")
    for name, group in (("hot", hot), ("cold", cold)):
        if slowest(group) > LATENCY_MS_MAX:
            found.append(f"a {name} order took {slowest(group)} ms")
    if any(t.code for t in cold if t.number % POOR_EVERY):
        found.append("an order that has nothing to do with it was refused")
    return found + unfair(hot)


def slowest(orders: Iterable[PlacedOrder]) -> int:
    return max(t.answered_ms - t.placed_ms for t in orders)


def unfair(hot: list[PlacedOrder]) -> list[str]:
    """Check first come, first served.

    Once an order has found no stock, only units released by earlier orders may be sold.
    """
    found = []
    refused = min(
        (t for t in hot if t.code == "OUT_OF_STOCK"), key=lambda t: t.number, default=hot[-1]
    )
    given_back = sum(
        t.number < refused.number and t.answered_ms >= refused.placed_ms and not t.committed
        for t in hot
    )
    late = sum(t.committed and t.number > refused.number for t in hot)
    if late > given_back:
        found.append(
            f"{late} later orders were served, but only {given_back} units were given back"
        )
    by_client = [sum(t.committed and t.client == client for t in hot) for client in range(CLIENTS)]
    if max(by_client) - min(by_client) > 2 * UNFAIR_MAX:
        found.append(f"clients who asked alike got {by_client}")
    return found


def test_many_orders_compete_for_one_sku(occurred) -> None:
    shop = trade()
    assert complaints(shop) == []
    hot = [t for t in shop.orders.values() if t.hot]
    assert sum(t.code == "OUT_OF_STOCK" for t in hot) > ORDERS // 5, "then it was no contention"
    assert sum(t.code == "INSUFFICIENT_FUNDS" for t in hot) > 0, "nothing was ever given back"
    assert slowest(hot) <= slowest(t for t in shop.orders.values() if not t.hot) + SLICE_MS
    occurred("hot_key")


class Locking(Inventory):
    """Allows one reservation per SKU, so each order waits until the previous one is decided."""

    def prepare_reserve(self, state: State, request: ReserveRequest) -> Reserved | Refused | NotYet:
        stock = state.get(f"sku/{request.lines[0][0]}")
        return (
            NotYet("somebody else holds it")
            if stock and stock[1]
            else super().prepare_reserve(state, request)
        )


class Careless(Inventory):
    """Takes stock without checking that any is available."""

    def prepare_reserve(self, state: State, request: ReserveRequest) -> Reserved | Refused | NotYet:
        key = f"sku/{request.lines[0][0]}"
        stock = state[key]
        state[key] = [stock[0], stock[1] + 1, *stock[2:]]
        state[f"order/{request.order_id}"] = "RESERVED"
        return Reserved(warehouse="main", allocation=[(request.lines[0][0], 1)])


def last_first(works: list[Work]) -> list[Work]:
    return works[::-1]


@pytest.mark.parametrize(
    ("inventory", "order", "complaint"),
    [
        (Locking(), finish_first, "a hot order took"),
        (Careless(), finish_first, "oversold"),
        (None, last_first, "later orders were served"),
    ],
)
def test_the_check_detects_a_broken_shop(
    inventory: Inventory | None, order: Order, complaint: str
) -> None:
    assert any(complaint in found for found in complaints(trade(inventory, order)))
