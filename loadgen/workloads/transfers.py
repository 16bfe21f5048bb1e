"""The workload `bank`: transfers between the accounts of two banks, half of them each way."""

import random
from collections import Counter
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, Final

from raytx.actors.models import AMOUNT_MINOR_MAX
from raytx.loadgen.workloads.workload import NumberedFeed, SeedDataFeed, Work, in_chunks, in_parts

# Accounts of each bank
ACCOUNTS: Final = 1_000
# Different transfers; a longer run repeats them with new ids
DISTINCT: Final = 20_000
AMOUNT_MINOR: Final = (1, 10_000)
TRANSFER, TRANSFER_BACK, OPEN_ACCOUNTS = "transfer", "transfer_back", "open_accounts"


class Transfers:
    """A `Source` of transfers; each account opens with `share` of what it pays, or with enough."""

    orders_are: Final = frozenset({TRANSFER, TRANSFER_BACK})

    def __init__(self, *, orders: int, run: str, seed: int, share: Decimal | None = None) -> None:
        self.orders, self.run, self._share = orders, run, share
        draw = random.Random(f"{seed}/transfers")
        self._distinct = [
            (draw.randrange(ACCOUNTS), draw.randrange(ACCOUNTS), draw.randint(*AMOUNT_MINOR))
            for _ in range(min(orders, DISTINCT))
        ]

    def feed(self) -> NumberedFeed:
        return NumberedFeed(self.work, self.orders)

    def opening(self) -> SeedDataFeed:
        inputs = [{"north": lines} for lines in in_chunks(self._lines(0))]
        inputs += [{"south": lines} for lines in in_chunks(self._lines(1))]
        return SeedDataFeed(self.run, inputs, OPEN_ACCOUNTS)

    def contents(self, orders: int) -> dict[str, int]:
        rounds, rest = divmod(orders, len(self._distinct) or 1)
        amounts = [amount_minor for _, _, amount_minor in self._distinct]
        return {"amount_minor": sum(amounts) * rounds + sum(amounts[:rest])}

    def work(self, number: int) -> Work:
        payer, payee, amount_minor = self._distinct[number % len(self._distinct)]
        key = f"{self.run}-{number}"
        data = {
            "transfer_id": key,
            "payer": f"account-{payer}",
            "payee": f"account-{payee}",
            "amount_minor": amount_minor,
        }
        return Work(number, TRANSFER_BACK if number % 2 else TRANSFER, key, data)

    def _lines(self, bank: int) -> Iterator[dict[str, Any]]:
        """Yield deposits for all accounts of one bank, also for those that only receive."""
        paid = self._paid(bank)
        for account in range(ACCOUNTS):
            needed = paid[account] if self._share is None else int(paid[account] * self._share)
            for part in in_parts(needed, AMOUNT_MINOR_MAX):
                yield {"account": f"account-{account}", "amount_minor": part}

    def _paid(self, bank: int) -> Counter[int]:
        distinct = len(self._distinct)
        rounds, rest = divmod(self.orders, distinct or 1)
        paid: Counter[int] = Counter()
        for position, (payer, _, amount_minor) in enumerate(self._distinct):
            times = rounds + (position < rest)
            if distinct % 2 == 0:
                paid[payer] += amount_minor * times * (position % 2 == bank)
            else:
                # An odd sequence changes direction at every repetition, so half of them, rounded
                # up, is enough
                paid[payer] += amount_minor * ((times + 1) // 2)
        return paid
