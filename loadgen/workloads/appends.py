"""The workload `append`: transactions that read lists and append to them, at two services."""

from typing import Final

from raytx.loadgen.workloads.workload import NumberedFeed, SeedDataFeed, Work
from raytx.orchestrator.checkers.list_append import (
    FLOW,
    SAGA,
    TRANSACTIONS_PER_KEY,
    Side,
    key_at,
    make_transaction,
)

# Lists in use at a time: with a hundred transactions in flight, most of them conflict
KEYS: Final = 64


class Appends:
    """A `Source` of list transactions on keys of their own; with `flow`, every other is a flow."""

    orders_are: Final = frozenset({SAGA, FLOW})

    def __init__(self, *, orders: int, run: str, seed: int, flow: bool = False) -> None:
        self.orders, self.run, self._seed, self._flow = orders, run, seed, flow

    def feed(self) -> NumberedFeed:
        return NumberedFeed(self.work, self.orders)

    def opening(self) -> SeedDataFeed:
        return SeedDataFeed(self.run, [])

    def contents(self, orders: int) -> dict[str, int]:  # noqa: ARG002 - part of the port
        return {}

    def work(self, number: int) -> Work:
        data = make_transaction(number, prefix=f"{self.run}-", seed=self._seed, keys=KEYS)
        saga = FLOW if self._flow and number.bit_count() % 2 else SAGA
        return Work(number, saga, f"{self.run}-append-{number}", data)

    def keys_in_use(self, number: int) -> list[tuple[Side, str]]:
        first = number // TRANSACTIONS_PER_KEY
        return [key_at(index, f"{self.run}-") for index in range(first, first + KEYS)]
