"""Measure a sell-out against ample stock, on Ray: `python -m benchmarks.sell_out`.

All orders arrive at once. Each takes an early-bird ticket, or else a regular one, and then calls a
card provider, which takes half a second and declines a random quarter of the cards.
"""

import random
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.orders import PATIENCE_S
from benchmarks.paired_runs import Figures, compare, parser_for, say
from benchmarks.tickets import Purchase, Tickets
from raytx import Client, connect


def sell(client: Client, orders: int, early_birds: int, seeds: Iterator[int]) -> Figures:
    """Place the orders, print their outcomes, and return how many seconds they took."""
    seed = next(seeds)
    wanted = Tickets(kind=f"early bird {seed}/{early_birds}")
    for kind, stock in ((wanted.kind, early_birds), ("regular", orders)):
        client.submit("issue", Tickets(kind=kind, count=stock)).applied().answer(PATIENCE_S)
    declined = set(random.Random(seed).sample(range(orders), orders // 4))
    began_s = time.monotonic()
    handles = [
        client.submit("buy", Purchase(wanted=wanted, is_declined=number in declined))
        for number in range(orders)
    ]
    outcomes = [handle.outcome(PATIENCE_S) for handle in handles]
    took_s = time.monotonic() - began_s
    counts = Counter(outcome.code or outcome.value for outcome in outcomes)
    say(f"{early_birds} early-bird tickets: {dict(counts)}")
    return {"seconds": took_s}


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--orders", type=int, default=1_000)
    parser.add_argument("--early-birds", type=int, default=100)
    options = parser.parse_args()
    with (
        TemporaryDirectory(dir=options.dir) as folder,
        connect(Path(folder, "data"), app="benchmarks.tickets:app") as client,
    ):
        ample = partial(sell, client, options.orders, options.orders, count())
        scarce = partial(sell, client, options.orders, options.early_birds, count(1))
        say("warm-up:")
        ample()
        compare({"sell-out": scarce, "ample stock": ample}, options.pairs)


if __name__ == "__main__":
    main()
