"""The workload `append`: transactions that read lists and append to them, at two services."""

from typing import Final

from raytx.checkers.list_append import (
    FLOW,
    SAGA,
    TRANSACTIONS_PER_KEY,
    Side,
    key_at,
    make_transaction,
)
from raytx.loadgen.workloads.workload import Source, Work

# The number of lists in use at a time. It is small enough that most transactions conflict when a
# hundred are in flight.
KEYS: Final = 64


class Appends(Source):
    """Transactions on this run's own lists. With `flow`, every other transaction is a flow."""

    orders_are = frozenset({SAGA, FLOW})

    def __init__(self, *, orders: int, run: str, seed: int, flow: bool = False) -> None:
        self.orders = orders
        self.run = run
        self._seed = seed
        self._flow = flow

    def work(self, number: int) -> Work:
        data = make_transaction(number, prefix=f"{self.run}-", seed=self._seed, keys=KEYS)
        flow = FLOW if self._flow and number.bit_count() % 2 else SAGA
        return Work(number, flow, f"{self.run}-append-{number}", data)

    def keys_in_use(self, number: int) -> list[tuple[Side, str]]:
        first = number // TRANSACTIONS_PER_KEY
        return [key_at(index, f"{self.run}-") for index in range(first, first + KEYS)]
