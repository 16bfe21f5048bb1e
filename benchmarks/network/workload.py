"""The orders that every system places, and the commands by which a `Side` drives its programs.

An order debits a wallet in one database, and sells an item in another. One in 20 is refused there.
A second kind of order pays at a fake provider instead of the wallet. In a sale, many buyers order
one item at once, through SQLAlchemy and a slow provider.
"""

import gc
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import count, islice
from typing import Any, Final

import psycopg

ROWS: Final = 10_000
CALLERS: Final = 32
REFUSED_EVERY: Final = 20
MISSING_ITEM: Final = -1
# How long each call to the provider takes.
PROVIDER_S: Final = 0.002
SLOW_PROVIDER_S: Final = 0.3
ITEM_ON_SALE: Final = 0
SCHEMA: Final = f"""CREATE TABLE stock (id int PRIMARY KEY, sold bigint DEFAULT 0);
CREATE TABLE orders (id int PRIMARY KEY, item int);
CREATE TABLE wallets (id int PRIMARY KEY, spent bigint DEFAULT 0);
CREATE TABLE moves (id int, amount int, PRIMARY KEY (id, amount));
INSERT INTO stock SELECT generate_series(0, {ROWS});
INSERT INTO wallets SELECT generate_series(0, {ROWS});
ANALYZE stock, wallets"""
PAY: Final = "UPDATE wallets SET spent = spent + %s WHERE id = %s"
INSERT: Final = "INSERT INTO orders VALUES (%s, %s)"
SELL: Final = "UPDATE stock SET sold = sold + 1 WHERE id = %s"
# Two programs use different numbers, and at any moment different rows.
_NUMBERS_PER_PROGRAM: Final = 5_005_000

# Places the order of a number and an item, and returns whether it has committed.
Place = Callable[[int, int], bool]
# An order's number, item and latency in seconds.
Placed = tuple[int, int, float]


class Callers:
    """Threads that each place one order after another."""

    def __init__(self, program: int) -> None:
        self.numbers = count(program * _NUMBERS_PER_PROGRAM)
        self._threads = ThreadPoolExecutor(CALLERS)

    def run(self, place: Place, seconds: float, callers: int, rows: int) -> list[Placed]:
        def call(_: int) -> list[Placed]:
            placed: list[Placed] = []
            while (began_s := time.monotonic()) < end_s or not placed:
                number = next(self.numbers)
                item = number % rows if number % REFUSED_EVERY else MISSING_ITEM
                if place(number, item) == (item == MISSING_ITEM):
                    raise SystemExit(f"the run is invalid: order {number} has the wrong outcome")
                placed.append((number, item, time.monotonic() - began_s))
            return placed

        end_s = time.monotonic() + seconds
        return [order for placed in self._threads.map(call, range(callers)) for order in placed]

    def sell_out(self, buy: Place, buyers: int) -> list[Placed]:
        """Let each buyer order the item on sale once, all at the same time."""

        def call(number: int) -> Placed:
            began_s = time.monotonic()
            if not buy(number, ITEM_ON_SALE):
                raise SystemExit(f"the run is invalid: order {number} has aborted")
            return number, ITEM_ON_SALE, time.monotonic() - began_s

        with ThreadPoolExecutor(buyers) as threads:
            return list(threads.map(call, list(islice(self.numbers, buyers))))


def serve(**commands: Callable[..., Any]) -> None:
    """Answer each line `[command, arguments...]` of stdin with a line of JSON."""
    gc.freeze()
    gc.set_threshold(100_000, 50, 100)
    with os.fdopen(int(os.environ["ANSWERS_FD"]), "w", buffering=1) as answers:
        for name, *arguments in map(json.loads, sys.stdin):
            print(json.dumps(commands[name](*arguments)), file=answers)


def wrong_tables(
    stock_url: str, wallets_url: str, sold: Mapping[int, int], *, has_wallets: bool = True
) -> list[str]:
    """Compare the databases with the item of each committed order."""
    paid = sold if has_wallets else {}
    with psycopg.connect(stock_url) as stock, psycopg.connect(wallets_url) as wallets:
        expected: dict[str, tuple[Any, Mapping[int, int]]] = {
            "orders": (stock, sold),
            "stock WHERE sold <> 0": (stock, Counter(sold.values())),
            "wallets WHERE spent <> 0": (wallets, Counter(number % ROWS for number in paid)),
            "pg_prepared_xacts": (stock, {}),
        }
        return [
            rows.split()[0]
            for rows, (db, wanted) in expected.items()
            if {row[0]: row[1] for row in db.execute(f"SELECT * FROM {rows}")} != wanted  # noqa: S608 - constants
        ]
