"""The example shop's order and its four services, for the systems that raytx is compared with.

The services keep their state in memory. A rival therefore makes at most its own log durable,
whereas raytx also stores the state and the ledger of each service.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from hashlib import blake2b
from typing import Any

REFUSED = "REFUSED"
UNDELIVERABLE = "UNDELIVERABLE"
Lines = Sequence[Mapping[str, Any]]
# Starts the operation of this name with these arguments, as one of the system's own steps.
StartStep = Callable[..., Awaitable[Any]]


async def place_order(start: StartStep, key: str, order: Mapping[str, Any]) -> str:
    """Place an order, and return the code of its refusal, or "" if it has succeeded.

    As in raytx, the two holds are taken in parallel, and then confirmed or released in parallel.
    """
    reserving = start("reserve", key, order["lines"])
    authorizing = start("authorize", key, order["customer"], order["amount_minor"])
    is_reserved = await reserving
    is_authorized = await authorizing
    if not (is_reserved and is_authorized):
        await _together(start("release", key), start("void", key))
        return REFUSED
    tracking = await start("ship", key, order["address"]["country"])
    if not tracking:
        await _together(start("release", key), start("void", key))
        return UNDELIVERABLE
    await _together(start("confirm", key), start("capture", key))
    await start("notify", key, order["email"], tracking)
    return ""


async def _together(*started: Awaitable[Any]) -> None:
    for step in started:
        await step


class Stock:
    def __init__(self) -> None:
        self._on_hand: Counter[str] = Counter()
        self._received = 0
        self._held: dict[str, Counter[str]] = {}
        self._sold: dict[str, Counter[str]] = {}

    def receive(self, lines: Lines) -> None:
        units = _units(lines)
        self._on_hand.update(units)
        self._received += units.total()

    def reserve(self, order_id: str, lines: Lines) -> bool:
        """Hold either all of an order's lines or none, and return whether they are held."""
        units = _units(lines)
        if any(self._on_hand[sku] < quantity for sku, quantity in units.items()):
            return False
        self._on_hand.subtract(units)
        self._held[order_id] = units
        return True

    def confirm(self, order_id: str) -> None:
        self._sold[order_id] = self._held.pop(order_id)

    def release(self, order_id: str) -> None:
        self._on_hand.update(self._held.pop(order_id, ()))

    def adds_up(self, orders: int) -> bool:
        """Return whether every unit is in stock or was sold by the given number of orders."""
        sold = sum(units.total() for units in self._sold.values())
        return len(self._sold) == orders and self._on_hand.total() + sold == self._received


def _units(lines: Lines) -> Counter[str]:
    units: Counter[str] = Counter()
    for line in lines:
        units[line["sku"]] += line["quantity"]
    return units


class Money:
    def __init__(self) -> None:
        self._balance: Counter[str] = Counter()
        self._deposited = 0
        self._held: dict[str, dict[str, int]] = {}
        self._paid: dict[str, int] = {}

    def deposit(self, lines: Lines) -> None:
        for line in lines:
            self._balance[line["account"]] += line["amount_minor"]
            self._deposited += line["amount_minor"]

    def authorize(self, order_id: str, account: str, amount_minor: int) -> bool:
        """Hold the amount if the balance covers it, and return whether it is held."""
        if self._balance[account] < amount_minor:
            return False
        self._balance[account] -= amount_minor
        self._held[order_id] = {account: amount_minor}
        return True

    def capture(self, order_id: str) -> None:
        self._paid[order_id] = sum(self._held.pop(order_id).values())

    def void(self, order_id: str) -> None:
        self._balance.update(self._held.pop(order_id, ()))

    def adds_up(self, orders: int) -> bool:
        """Return whether all money is in an account or was paid by the given number of orders."""
        paid = sum(self._paid.values())
        return len(self._paid) == orders and self._balance.total() + paid == self._deposited


class Parcels:
    def __init__(self) -> None:
        self._tracking: list[str] = []

    def ship(self, order_id: str, country: str) -> str:
        """Ship an order, and return the tracking number, or "" if the address has no country."""
        if not country:
            return ""
        digest = blake2b(order_id.encode(), digest_size=6).hexdigest()
        self._tracking.append(f"T{digest.upper()}")
        return self._tracking[-1]

    def adds_up(self, orders: int) -> bool:
        return len(self._tracking) == orders


class Outbox:
    def __init__(self) -> None:
        self._messages: list[tuple[str, str]] = []

    def notify(self, order_id: str, email: str, tracking: str) -> None:
        text = f"Order {order_id} is confirmed, tracking number {tracking}"
        self._messages.append((email, text))

    def adds_up(self, orders: int) -> bool:
        return len(self._messages) == orders


# The operations of each service.
OPERATIONS: Mapping[type, tuple[str, ...]] = {
    Stock: ("receive", "reserve", "confirm", "release"),
    Money: ("deposit", "authorize", "capture", "void"),
    Parcels: ("ship",),
    Outbox: ("notify",),
}


class LocalShop:
    """The four services within one process. `operations` are coroutine functions, by name."""

    def __init__(self) -> None:
        self._services = [service() for service in OPERATIONS]
        self.operations = {
            name: _as_coroutine(getattr(service, name))
            for service in self._services
            for name in OPERATIONS[type(service)]
        }

    async def open_books(self, _key: str, books: Mapping[str, Any]) -> str:
        await self.operations["receive"](books["stock"])
        await self.operations["deposit"](books["accounts"])
        return ""

    def adds_up(self, orders: int) -> bool:
        return all(service.adds_up(orders) for service in self._services)


def _as_coroutine(operation: Callable[..., Any]) -> Callable[..., Awaitable[Any]]:
    """Wrap an operation, because both Restate and DBOS would run a plain function in a thread."""

    async def run(*arguments: Any) -> Any:
        return operation(*arguments)

    return run
