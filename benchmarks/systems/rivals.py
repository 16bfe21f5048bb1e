"""Shared by the systems that raytx is compared with: ports for the drivers, and a simple shop."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from hashlib import blake2b
from typing import Any, Self

import uvloop

from raytx.orchestrator.client.handle import Handle, Outcome, OutcomeKind
from raytx.orchestrator.errors import unreachable_error

# Functions that run one order: key and input to the code of an abort, "" if it committed
PlaceAsync = Callable[[str, dict[str, Any]], Awaitable[str]]
Place = Callable[[str, dict[str, Any]], str]


class AsyncPort:
    """A driver's `Port` that runs each order as a coroutine on an event loop of its own."""

    def __init__(self, sagas: Mapping[str, PlaceAsync]) -> None:
        self._sagas = sagas
        self._loop = uvloop.new_event_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._thread = threading.Thread(
            target=self._loop.run_forever, name="bench-client", daemon=True
        )
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def submit(self, saga: str, data: Any, *, key: str) -> Handle:
        handle = Handle(key, 0, _no_cancel)
        self._loop.call_soon_threadsafe(self._start, handle, saga, data)
        return handle

    def _start(self, handle: Handle, saga: str, data: Any) -> None:
        task = self._loop.create_task(self._run(handle, saga, data))
        # The loop keeps only weak references to tasks
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run(self, handle: Handle, saga: str, data: Any) -> None:
        try:
            code = await self._sagas[saga](handle.key, data)
        except Exception as error:  # noqa: BLE001 - whatever the other system raises, the outcome is unknown
            _fail(handle, error)
        else:
            _settle(handle, code)


class ThreadedPort:
    def __init__(self, sagas: Mapping[str, Place], threads: int) -> None:
        self._sagas = sagas
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix="bench")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.shutdown()

    def submit(self, saga: str, data: Any, *, key: str) -> Handle:
        handle = Handle(key, 0, _no_cancel)
        self._pool.submit(self._run, handle, saga, data)
        return handle

    def _run(self, handle: Handle, saga: str, data: Any) -> None:
        try:
            code = self._sagas[saga](handle.key, data)
        except Exception as error:  # noqa: BLE001 - whatever the other system raises, the outcome is unknown
            _fail(handle, error)
        else:
            _settle(handle, code)


def _no_cancel(handle: Handle) -> Handle:
    return handle


def _settle(handle: Handle, code: str) -> None:
    kind = OutcomeKind.ABORTED if code else OutcomeKind.COMMITTED
    handle.settle(Outcome(handle.key, handle.key, kind, code), None)


def _fail(handle: Handle, error: Exception) -> None:
    problem = f"{type(error).__name__}: {error}"
    handle.settle(None, unreachable_error(problem))


Lines = Sequence[Mapping[str, Any]]


class Stock:
    def __init__(self) -> None:
        self._on_hand: dict[str, int] = {}
        self._received = 0
        self._sold: dict[str, list[tuple[str, int]]] = {}

    def receive(self, lines: Lines) -> None:
        for line in lines:
            self._on_hand[line["sku"]] = self._on_hand.get(line["sku"], 0) + line["quantity"]
            self._received += line["quantity"]

    def take(self, order_id: str, lines: Lines) -> bool:
        """Sell every line or none; return whether it did."""
        units: dict[str, int] = {}
        for line in lines:
            units[line["sku"]] = units.get(line["sku"], 0) + line["quantity"]
        if order_id in self._sold or any(
            self._on_hand.get(sku, 0) < quantity for sku, quantity in units.items()
        ):
            return False
        for sku, quantity in units.items():
            self._on_hand[sku] -= quantity
        self._sold[order_id] = list(units.items())
        return True

    def put_back(self, order_id: str) -> None:
        for sku, quantity in self._sold.pop(order_id, ()):
            self._on_hand[sku] += quantity

    def adds_up(self, orders: int) -> bool:
        """Return whether every unit is on hand or sold, by that number of orders."""
        sold = sum(quantity for lines in self._sold.values() for _, quantity in lines)
        return len(self._sold) == orders and sum(self._on_hand.values()) + sold == self._received


class Money:
    def __init__(self) -> None:
        self._balance: dict[str, int] = {}
        self._deposited = 0
        self._paid: dict[str, tuple[str, int]] = {}

    def deposit(self, lines: Lines) -> None:
        for line in lines:
            self._balance[line["account"]] = (
                self._balance.get(line["account"], 0) + line["amount_minor"]
            )
            self._deposited += line["amount_minor"]

    def charge(self, order_id: str, account: str, amount_minor: int) -> bool:
        """Take the amount; return whether the balance covered it."""
        if order_id in self._paid or self._balance.get(account, 0) < amount_minor:
            return False
        self._balance[account] -= amount_minor
        self._paid[order_id] = (account, amount_minor)
        return True

    def refund(self, order_id: str) -> None:
        account, amount_minor = self._paid.pop(order_id, ("", 0))
        if account:
            self._balance[account] += amount_minor

    def adds_up(self, orders: int) -> bool:
        """Return whether every penny is in an account or paid, for that number of orders."""
        paid = sum(amount for _, amount in self._paid.values())
        return len(self._paid) == orders and sum(self._balance.values()) + paid == self._deposited


class Parcels:
    def __init__(self) -> None:
        self._tracking: dict[str, str] = {}

    def create(self, order_id: str, country: str) -> str:
        """Ship an order; return the tracking number, or "" without a country."""
        if order_id in self._tracking or not country:
            return ""
        self._tracking[order_id] = (
            f"T{blake2b(order_id.encode(), digest_size=6).hexdigest().upper()}"
        )
        return self._tracking[order_id]

    def adds_up(self, orders: int) -> bool:
        return len(self._tracking) == orders


class Outbox:
    def __init__(self) -> None:
        self._messages: dict[str, tuple[str, str]] = {}

    def send(self, order_id: str, email: str, tracking: str) -> None:
        self._messages[order_id] = (
            email,
            f"Order {order_id} is confirmed, tracking number {tracking}",
        )

    def adds_up(self, orders: int) -> bool:
        return len(self._messages) == orders
