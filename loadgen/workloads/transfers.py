"""The workload `bank`: transfers between the accounts of two banks, half of them each way."""

import random
from collections import Counter
from decimal import Decimal
from typing import Final

from raytx.loadgen.workloads.workload import SeedDataFeed, Source, Work, deposits

# The number of accounts at each bank.
ACCOUNTS: Final = 1_000
# The number of distinct transfers. A longer run repeats them with new ids.
DISTINCT: Final = 20_000
AMOUNT_MINOR: Final = (1, 10_000)
TRANSFER = "transfer"
TRANSFER_BACK = "transfer_back"
OPEN_ACCOUNTS = "open_accounts"


class Transfers(Source):
    """Transfers between bank accounts.

    Each account opens with enough money for all its payments or, if `share` is given, with that
    fraction of the total.
    """

    orders_are = frozenset({TRANSFER, TRANSFER_BACK})

    def __init__(self, *, orders: int, run: str, seed: int, share: Decimal | None = None) -> None:
        self.orders = orders
        self.run = run
        self._share = share
        draw = random.Random(f"{seed}/transfers")
        self._distinct = [
            (draw.randrange(ACCOUNTS), draw.randrange(ACCOUNTS), draw.randint(*AMOUNT_MINOR))
            for _ in range(min(orders, DISTINCT))
        ]

    def opening(self) -> SeedDataFeed:
        inputs = [{"north": lines} for lines in deposits(self._opening_minor(0))]
        inputs += [{"south": lines} for lines in deposits(self._opening_minor(1))]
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

    def _opening_minor(self, bank: int) -> dict[str, int]:
        paid = self._paid(bank)
        share = self._share or 1
        return {f"account-{account}": int(paid[account] * share) for account in range(ACCOUNTS)}

    def _paid(self, bank: int) -> Counter[int]:
        distinct = len(self._distinct)
        rounds, rest = divmod(self.orders, distinct or 1)
        paid: Counter[int] = Counter()
        for position, (payer, _, amount_minor) in enumerate(self._distinct):
            times = rounds + 1 if position < rest else rounds
            if distinct % 2 == 0:
                paid[payer] += amount_minor * times if position % 2 == bank else 0
            else:
                # If the number of distinct transfers is odd, each transfer reverses its direction
                # at every repetition. An account therefore pays in at most half of the repetitions,
                # rounded up.
                paid[payer] += amount_minor * ((times + 1) // 2)
        return paid
