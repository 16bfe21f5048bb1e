"""Measure a sell-out against ample stock, on Ray: `python -m benchmarks.sell_out`.

All orders arrive at once. Each takes an early-bird ticket, or else a regular one, and then calls a
card provider, which takes half a second and declines a random quarter of the cards.
"""

import argparse
import random
import time
from collections import Counter
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.change_feed import say
from benchmarks.orders import PATIENCE_S
from benchmarks.tickets import Purchase, Tickets
from raytx import Client, connect


def sell(client: Client, orders: int, early_birds: int, seed: int) -> float:
    """Place the orders, print their outcomes, and return how many seconds they took."""
    wanted = Tickets(kind=f"early bird {seed}/{early_birds}")
    for kind, count in ((wanted.kind, early_birds), ("regular", orders)):
        client.submit("issue", Tickets(kind=kind, count=count)).applied().answer(PATIENCE_S)
    declined = set(random.Random(seed).sample(range(orders), orders // 4))
    began_s = time.monotonic()
    handles = [
        client.submit("buy", Purchase(wanted=wanted, is_declined=number in declined))
        for number in range(orders)
    ]
    outcomes = [handle.outcome(PATIENCE_S) for handle in handles]
    took_s = time.monotonic() - began_s
    counts = Counter(one.code or one.value for one in outcomes)
    say(f"{early_birds} early-bird tickets: {took_s:.2f} s, {dict(counts)}")
    return took_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--orders", type=int, default=1_000)
    parser.add_argument("--early-birds", type=int, default=100)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--dir", default=".", help="where to create the data directory")
    options = parser.parse_args()
    orders, ratios = options.orders, []
    with (
        TemporaryDirectory(dir=options.dir) as folder,
        connect(Path(folder, "data"), app="benchmarks.tickets:app") as client,
    ):
        say("warm-up:")
        sell(client, orders, orders, 0)
        for seed in range(1, options.pairs + 1):
            ample_s = sell(client, orders, orders, seed)
            ratios.append(sell(client, orders, options.early_birds, seed) / ample_s)
    say(f"the sell-out takes {median(ratios):.2f} times as long (median of {len(ratios)} pairs)")


if __name__ == "__main__":
    main()
