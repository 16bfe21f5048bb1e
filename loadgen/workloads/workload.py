"""The transactions of a run: seed data first, then orders, and returns after their orders."""

from __future__ import annotations

import secrets
import time
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from enum import IntEnum
from typing import Any, NamedTuple

from raytx.actors.models import AMOUNT_MINOR_MAX, STOCK_QUANTITY_MAX
from raytx.errors import DefiniteError, ErrorCode, invalid_input
from raytx.loadgen.workloads.baskets import Baskets, Line, demand_of
from raytx.loadgen.workloads.online_retail_csv import Return

PLACE_ORDER = "place_order"
RETURN_ITEMS = "return_items"
OPEN_BOOKS = "open_books"
# The maximum number of lines in one seed data transaction.
SEED_LINES_MAX = 1_000
SEED_ATTEMPTS_MAX = 50
# Customers whose id ends in one of these digits have a telephone number, from the range reserved
# for fiction.
PHONE_ENDINGS = "02468"


class Answer(IntEnum):
    """The outcome of one transaction as the driver received it, stored in one byte."""

    # Use int's faster hash, because outcomes are counted for every order.
    __hash__ = int.__hash__

    NOTHING = 0
    COMMITTED = 1
    ABORTED = 2
    # The transaction definitely never began.
    REJECTED = 3
    # No outcome arrived within the driver's `patience_s`.
    UNKNOWN = 4


class Work(NamedTuple):
    """One transaction to submit; `number` identifies it within its feed."""

    number: int
    flow: str
    key: str
    # Plain data, or the flow's model.
    input: Any


class Feed:
    """Supplies a driver with transactions, first from `ready` and then from `numbers`.

    The driver holds its lock whenever it calls the feed. `work` must return the same transaction
    again for a retry.
    """

    # The number of transactions that were not placed because their order did not commit.
    skipped = 0

    def __init__(self, work: Callable[[int], Work], numbers: Iterable[int]) -> None:
        self.work = work
        self._numbers = iter(numbers)
        self.ready: deque[int] = deque()

    def take(self) -> Work | None:
        """Return the next transaction, or None if there is none at the moment.

        The feed is exhausted only if this returns None while no transaction is in flight.
        """
        number = self.ready.popleft() if self.ready else next(self._numbers, None)
        return None if number is None else self.work(number)

    def settle(self, number: int, answer: Answer, code: str) -> None:
        """Take note of an outcome, in case other transactions depend on it."""


class Source(ABC):
    """A workload of at most `orders` orders. Their ids and keys contain the token `run`."""

    run: str
    orders: int
    # The flows that count as orders.
    orders_are: frozenset[str]

    @abstractmethod
    def work(self, number: int) -> Work: ...

    def feed(self) -> Feed:
        return Feed(self.work, range(self.orders))

    def opening(self) -> Feed:
        """Return the seed data, which has to commit before the first order is placed."""
        return SeedDataFeed(self.run, [])

    def contents(self, orders: int) -> dict[str, int]:  # noqa: ARG002 - for subclasses
        """Return totals of the first `orders` orders, such as lines and units, by name."""
        return {}


def new_run() -> str:
    """Return a unique token of 12 letters. It has no digits, so no id resembles a card number."""
    token = f"{int(time.time()):08x}{secrets.token_hex(2)}"
    return token.translate(str.maketrans("0123456789abcdef", "abcdefghijklmnop"))


class ShopWorkload(Source):
    """The shop's transactions, by number: orders first, then the returns.

    The baskets are repeated with new ids if `orders` exceeds the number of baskets. The token `run`
    makes ids and keys unique in the data directory. If `stock_share` is given, the initial stock is
    that fraction of the demand. Otherwise the stock covers all orders.
    """

    orders_are = frozenset({PLACE_ORDER})

    def __init__(
        self,
        baskets: Baskets,
        *,
        orders: int,
        run: str,
        returns: Sequence[Return] = (),
        stock_share: Decimal | None = None,
    ) -> None:
        if not baskets:
            raise invalid_input("there is no order to place")
        self.baskets = baskets
        self.orders = orders
        self.run = run
        self.matched = returns
        self.round = len(baskets)
        self.demand = demand_of(baskets, orders)
        rounds, rest = divmod(orders, self.round)
        self.returns = rounds * len(returns) + sum(item.after <= rest for item in returns)
        self._stock_share = stock_share
        # The card, address and other details that all orders of one customer and country share.
        self._customers: dict[tuple[str, str], dict[str, Any]] = {}

    def feed(self) -> OrderFeed:
        return OrderFeed(self)

    def opening(self) -> SeedDataFeed:
        return SeedDataFeed(self.run, self.seed_inputs())

    def contents(self, orders: int) -> dict[str, int]:
        demand = self.demand if orders == self.orders else demand_of(self.baskets, orders)
        return {"lines": demand.lines, "units": demand.units, "amount_minor": demand.amount_minor}

    def work(self, number: int) -> Work:
        return self._order(number) if number < self.orders else self._return(number - self.orders)

    def seed_inputs(self) -> list[dict[str, Any]]:
        units = self.demand.units_by_sku
        share = self._stock_share
        if share is not None:
            # Stock at least one unit, so that a scarce SKU is out of stock rather than unknown.
            units = {sku: max(1, round(needed * share)) for sku, needed in units.items()}
        stock = _seed_lines(units, ("sku", "quantity"), STOCK_QUANTITY_MAX)
        return [
            *({"stock": lines, "accounts": []} for lines in stock),
            *(
                {"stock": [], "accounts": deposit}
                for deposit in deposits(self.demand.minor_by_customer)
            ),
        ]

    def order_of(self, returned: int) -> int:
        """Return the number of the order that a return (counted from 0) refunds."""
        repetition, position = divmod(returned, len(self.matched))
        return repetition * self.round + self.matched[position].order

    def order_id(self, number: int) -> str:
        """Return an order's id, which is also its key, built from run, invoice and repetition."""
        repetition, position = divmod(number, self.round)
        return f"{self.run}-{self.baskets[position].invoice}-{repetition}"

    def _order(self, number: int) -> Work:
        order_id = self.order_id(number)
        basket = self.baskets[number % self.round]
        customer = basket.customer
        country = basket.country
        lines, amount = _lines(basket.lines)
        known = self._customers.get((customer, country))
        if known is None:
            known = self._customers[customer, country] = _customer(customer, country)
        data = {
            "order_id": order_id,
            "customer": customer,
            "lines": lines,
            "amount_minor": amount,
            **known,
        }
        return Work(number, PLACE_ORDER, order_id, data)

    def _return(self, returned: int) -> Work:
        repetition, position = divmod(returned, len(self.matched))
        item = self.matched[position]
        order = self.order_of(returned)
        return_id = f"{self.run}-{item.note}-{self.baskets[item.order].invoice}-{repetition}"
        lines, amount = _lines(item.lines)
        data = {
            "return_id": return_id,
            "order_id": self.order_id(order),
            "customer": self.baskets[order % self.round].customer,
            "lines": lines,
            "amount_minor": amount,
        }
        return Work(self.orders + returned, RETURN_ITEMS, return_id, data)


class OrderFeed(Feed):
    """Supplies orders in sequence, interleaved with returns.

    A return is supplied at its position in the trace, but not before its order has committed.

    Returns whose order did not commit are counted in `skipped`. `outcomes` has one byte, an
    `Answer`, for each order taken.
    """

    def __init__(self, workload: ShopWorkload) -> None:
        super().__init__(workload.work, self._orders())
        self.outcomes = bytearray()
        self._workload = workload
        self._next_return = 0
        self._waiting: dict[int, list[int]] = {}

    def settle(self, number: int, answer: Answer, code: str) -> None:  # noqa: ARG002 - inherited
        if number < len(self.outcomes):
            self.outcomes[number] = answer
        for returned in self._waiting.pop(number, ()):
            self._place_or_skip(returned, answer)

    def _orders(self) -> Iterator[int]:
        for number in range(self._workload.orders):
            self.outcomes.append(Answer.NOTHING)
            self._pass_returns()
            yield number

    def _pass_returns(self) -> None:
        workload = self._workload
        while self._next_return < workload.returns:
            repetition, position = divmod(self._next_return, len(workload.matched))
            if repetition * workload.round + workload.matched[position].after > len(self.outcomes):
                return
            order = workload.order_of(self._next_return)
            answer = Answer(self.outcomes[order])
            if answer is Answer.NOTHING:
                self._waiting.setdefault(order, []).append(self._next_return)
            else:
                self._place_or_skip(self._next_return, answer)
            self._next_return += 1

    def _place_or_skip(self, returned: int, order_answer: Answer) -> None:
        if order_answer is Answer.COMMITTED:
            self.ready.append(self._workload.orders + returned)
        else:
            self.skipped += 1


class SeedDataFeed(Feed):
    """The seed data of a run, one transaction per input.

    Simulated failures may abort a transaction. The transaction is then placed again with a new key.
    `settle` raises `DefiniteError` if a transaction is rejected, has an unknown outcome or aborts
    too often.
    """

    def __init__(self, run: str, inputs: Sequence[dict[str, Any]], flow: str = OPEN_BOOKS) -> None:
        def work(number: int) -> Work:
            key = f"{run}-books-{number}-{self._attempts[number]}"
            return Work(number, flow, key, inputs[number])

        super().__init__(work, range(len(inputs)))
        self._attempts: Counter[int] = Counter()

    def settle(self, number: int, answer: Answer, code: str) -> None:
        if answer is Answer.COMMITTED:
            return
        self._attempts[number] += 1
        if answer is not Answer.ABORTED or self._attempts[number] >= SEED_ATTEMPTS_MAX:
            other_app = code == ErrorCode.UNKNOWN_SAGA
            advice = ": for an app of your own, give --workload MODULE:FLOW" if other_app else ""
            raise DefiniteError(
                code or ErrorCode.UNREACHABLE,
                f"the initial stock and credit could not be loaded{advice}",
            )
        self.ready.append(number)


def _customer(customer: str, country: str) -> dict[str, Any]:
    return {
        "currency": "GBP",
        "card_token": f"tok_{customer}",
        "address": {
            "name": f"Customer {customer}",
            "street": "1 High Street",
            "city": "Town",
            "country": country,
        },
        "email": f"customer-{customer}@example.com",
        "phone": f"+44 20 7946 0{customer[-3:]:0>3}" if customer[-1] in PHONE_ENDINGS else None,
    }


def _lines(lines: Sequence[Line]) -> tuple[list[dict[str, Any]], int]:
    amount = 0
    plain = []
    for line in lines:
        sku = line.sku
        quantity = line.quantity
        price = line.unit_price_minor
        plain.append({"sku": sku, "quantity": quantity, "unit_price_minor": price})
        amount += quantity * price
    return plain, amount


def deposits(minor_by_account: Mapping[str, int]) -> list[list[dict[str, Any]]]:
    return _seed_lines(minor_by_account, ("account", "amount_minor"), AMOUNT_MINOR_MAX)


def _seed_lines(
    amounts: Mapping[str, int], fields: tuple[str, str], amount_max: int
) -> list[list[dict[str, Any]]]:
    """Return the lines of each seed transaction, splitting amounts above `amount_max`."""
    name_field, amount_field = fields
    lines = [
        {name_field: name, amount_field: min(amount_max, amount - done)}
        for name, amount in amounts.items()
        # Also open accounts that only receive money, whose amount is 0.
        for done in range(0, max(amount, 1), amount_max)
    ]
    return [lines[at : at + SEED_LINES_MAX] for at in range(0, len(lines), SEED_LINES_MAX)]
