"""Seeded random mixes of orders. Timing decides much of one mix, so only totals are judged."""

import random

from tests.comparison.orders import (
    NO_CALLER,
    Action,
    Order,
    Verb,
    Workload,
    outage,
    pay,
    sleep,
    slow_holder,
    take,
    write,
)

# Keys in upper case belong to the second service.
KEYS = "abcDeF"


def mix(seed: int) -> Workload:
    draw = random.Random(seed)
    keys = KEYS[: draw.randint(2, len(KEYS))]
    holders = draw.choice(
        [(), (), (slow_holder(keys[0], draw.choice([2_000, 8_000])),), outage(keys[0], 12)]
    )
    spread_s = draw.choice([0.5, 2, 8])
    started_share = draw.choice([0, 0.3, 1])
    orders = (
        Order(
            round(draw.uniform(0, spread_s), 2),
            _actions(draw, keys),
            NO_CALLER if draw.random() < started_share else draw.choice([10, 30]),
        )
        for _ in range(draw.randint(6, 12))
    )
    return Workload((*holders, *orders), shards=draw.choice([1, 1, 2]))


def _actions(draw: random.Random, keys: str) -> tuple[Action, ...]:
    first, second = draw.sample(keys, 2)
    charge = pay(draw.choice([0, 100, 500]))
    shapes = [
        (write(first), charge, write(second)),
        (write(first), charge, write(second)),
        (write(first), write(second), charge),
        (write(first), write(second)),
        (write(first, otherwise=first * 2), charge, write(second)),
        (write(first), charge, write(second, otherwise=second * 2)),
        (take("seat", otherwise="bench"), charge, write(second)),
        (write(first), sleep(draw.choice([10, 1_000])), charge, write(second)),
        (write(first), charge, write(second), Action(Verb.DECLINE)),
    ]
    return draw.choice(shapes)
