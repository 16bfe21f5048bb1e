"""The workloads that are judged one by one."""

import random

from tests.comparison.orders import (
    NO_CALLER,
    OVER_QUOTA,
    Action,
    Goal,
    Order,
    Verb,
    Workload,
    call,
    mail,
    outage,
    pay,
    sleep,
    slow_holder,
    take,
    write,
)

Orders = tuple[Order, ...]
DECLINE = Action(Verb.DECLINE)
INSERT = Action(Verb.INSERT)
PAY_LIMITED = Action(Verb.PAY_LIMITED)
OUTAGE = outage("ann", until_s=40)


def transfer(source: str, target: str, call_ms: int) -> tuple[Action, ...]:
    return write(source), pay(call_ms), write(target)


def opposed(deadline_s: int, one: str = "a", other: str = "b") -> Orders:
    ways = transfer(one, other, 500), transfer(other, one, 500)
    return tuple(Order(n / 20, ways[n % 2], deadline_s) for n in range(30))


def opposed_and_caught(verb: Verb, otherwise: str = "") -> Orders:
    """The flows catch the refusal of their second key, so no victim rewinds."""
    ways = [(write(one), pay(500), Action(verb, other, otherwise)) for one, other in ("ab", "ba")]
    return tuple(Order(n / 20, ways[n % 2]) for n in range(30))


def random_transfers(deadline_s: int) -> Orders:
    pairs = (random.Random(n).sample("abcdefgh", 2) for n in range(40))
    return tuple(Order(n / 20, transfer(*pair, 200), deadline_s) for n, pair in enumerate(pairs))  # type: ignore[call-arg]


def checkouts(deadline_s: int, blocked: int = 1) -> Orders:
    """All orders share the invoice number, but only Ann's need her record."""
    own = (Order(1 + n, transfer("invoice", "ann", 100), deadline_s) for n in range(blocked))
    return *own, *(Order(3 + n, transfer("invoice", f"other{n}", 100), 10) for n in range(12))


def rush(actions: tuple[Action, ...], deadline_s: int = 30, at_s: float = 0) -> Orders:
    return tuple(Order(at_s + n / 10, actions, deadline_s) for n in range(12))


def backlog(size: int, goal: Goal) -> Orders:
    """Started orders for a provider that lets ten of them finish per second."""
    return tuple(Order(n // 50 / 100, (PAY_LIMITED,), NO_CALLER, goal) for n in range(size))


def doomed(*actions: Action) -> Order:
    """A started order that ought to abort. Its first call shows when it does."""
    return Order(2, actions, NO_CALLER, Goal.ABORT)


CONTENTION = {
    "opposed": Workload(opposed(30)),
    "opposed, 2 shards, 2 services": Workload(opposed(30, "a", "B"), shards=2),
    "opposed, started": Workload(opposed(NO_CALLER)),
    "opposed, victims abort": Workload(opposed_and_caught(Verb.WRITE_OR_ABORT)),
    "opposed, victims fall back": Workload(opposed_and_caught(Verb.WRITE, "spare")),
    "one refund": Workload(
        (Order(0, transfer("b", "a", 2_000)), *[Order(0.3, transfer("a", "b", 200))] * 12)
    ),
    "random": Workload(random_transfers(30)),
    "random, started, 2 shards": Workload(random_transfers(NO_CALLER), shards=2),
    "chain": Workload(
        tuple(Order(n / 10, transfer(f"k{n + 1}", f"k{n}", 2_000 - n * 150)) for n in range(10))
    ),
    "checkouts, outage": Workload(OUTAGE + checkouts(NO_CALLER), shards=2),
    "checkouts, outage, 8 blocked": Workload(OUTAGE + checkouts(NO_CALLER, blocked=8)),
    "checkouts, 20 s holder": Workload((slow_holder("ann", 20_000), *checkouts(30))),
    "checkouts, 5 s holder": Workload((slow_holder("ann", 5_000), *checkouts(30))),
}

_ANN_OR_BOB = write("ann", otherwise="bob")
_TWO_HOLDERS = slow_holder("ann", 20_000), slow_holder("bob", 20_000)
FALLBACKS = {
    "declined": Workload(
        (*OUTAGE, Order(12, (_ANN_OR_BOB, call(), DECLINE), NO_CALLER, Goal.ABORT)), clock_s=50
    ),
    "fallback, outage": Workload(OUTAGE + rush((_ANN_OR_BOB, pay(100)), at_s=12)),
    "fallback, outage, started": Workload(OUTAGE + rush((_ANN_OR_BOB, pay(100)), NO_CALLER, 12)),
    "fallback, 3 s holder": Workload(
        (slow_holder("ann", 3_000), *rush((_ANN_OR_BOB, pay(100)), at_s=1))
    ),
    "fallback after the charge": Workload(
        (slow_holder("ann", 20_000), *rush((write("invoice"), pay(100), _ANN_OR_BOB), at_s=1))
    ),
    "fallback that aborts": Workload(
        (slow_holder("ann", 20_000), doomed(call(), Action(Verb.WRITE_OR_ABORT, "ann"))), clock_s=30
    ),
    "step timeout": Workload(
        (slow_holder("ann", 20_000), doomed(call(), write("ann", timeout_ms=2_000))), clock_s=30
    ),
    "step timeout in a gather": Workload(
        (*_TWO_HOLDERS, doomed(call(), Action(Verb.GATHER, "ann", "bob", 2_000))), clock_s=30
    ),
}

SELL_OUTS = {
    "sell-out": Workload(rush((take("seat"), pay(200), write("invoice")))),
    "sell-out, paid first": Workload(rush((write("invoice"), pay(200), take("seat")))),
    "sell-out, second choice, started": Workload(
        rush((take("seat", otherwise="bench"), pay(200), write("invoice")), NO_CALLER), shards=2
    ),
    "sell-out, declined cards": Workload(
        tuple(
            Order(n / 10, (take("seat"), pay(200), write("invoice"), *[DECLINE] * (n % 2)))
            for n in range(12)
        )
    ),
    "sell-out, blocked buyer": Workload(
        (
            slow_holder("ann", 20_000),
            Order(1, (take("seat"), pay(100), write("ann")), NO_CALLER),
            *rush((take("seat"), pay(100)), at_s=3),
        )
    ),
}

BACKLOGS = {
    "backlog drains": Workload(backlog(100, Goal.COMMIT)),
    "backlog, callers overtake": Workload(backlog(100, Goal.NONE) + rush((PAY_LIMITED,), 5, 1)),
    "long backlog, other order overtakes": Workload(
        (*backlog(1_020, Goal.NONE), Order(2, (write("wallet"),), NO_CALLER)), delays_starts=True
    ),
}

REJECTIONS = {
    "429s of one tenant": Workload(
        (
            *(Order(n / 4, (mail(OVER_QUOTA),), goal=Goal.NONE) for n in range(100)),
            Order(10.1, (mail("quiet"),), goal=Goal.MAIL),
            Order(25, (Action(Verb.REPAIR),), goal=Goal.NONE),
        ),
        clock_s=40,
    ),
    "429s of a shared limit": Workload(
        tuple(Order(n / 50, (mail(f"tenant{n % 3}"),), goal=Goal.MAIL) for n in range(60)),
        clock_s=90,
        mails_per_s=5,
    ),
}

# The shard crashes after each charge, so the order runs again and charges with a new id. Its last
# call is declined, because the simulator could not replay a commit with generated ids. The second
# order only provides the stages for the crashes that remain once the first order has stopped.
GENERATED_IDS = {
    "generated id, reruns after a wait": Workload(
        (
            Order(0, (sleep(), INSERT, pay(), DECLINE), 120, Goal.ABORT),
            Order(60, (sleep(),) * 24, 120, Goal.NONE),
        ),
        crashes=tuple(range(3, 25, 3)),
        charges_max=5,
    )
}


def in_subflows(workload: Workload, *before: Action, otherwise: str = "") -> Workload:
    """Move the actions of the measured orders into a subflow."""
    first = *before, Action(Verb.SUBFLOW, other=otherwise)
    orders = (
        order if order.goal is Goal.NONE else order._replace(actions=(*first, *order.actions))
        for order in workload.orders
    )
    return workload._replace(orders=tuple(orders))


def behind(*others: Order, deadline_s: int = 30) -> Workload:
    return Workload((*others, *rush((pay(100), write("ann")), deadline_s, at_s=12)[:4]))


_DIRECT = CONTENTION | FALLBACKS | SELL_OUTS | BACKLOGS | REJECTIONS | GENERATED_IDS
_MOVED = (
    "opposed",
    "random, started, 2 shards",
    "checkouts, outage",
    "checkouts, 20 s holder",
    "fallback, outage, started",
    "fallback that aborts",
    "sell-out, second choice, started",
    "backlog, callers overtake",
)
_SLEEPER = Order(0, (write("ann"), sleep(60_000)), NO_CALLER, Goal.NONE)
_SLOW = slow_holder("ann", 70_000)
_REPAIR = OUTAGE[1]
_PAY_AND_FAIL = pay(100), Action(Verb.CALL_BROKEN)
MOVED_TO_SUBFLOWS = {f"subflow: {name}": in_subflows(_DIRECT[name]) for name in _MOVED}
SUBFLOWS = {
    "subflow: sleeper, started": in_subflows(behind(_SLEEPER, deadline_s=NO_CALLER)),
    "subflow: sleeper, woken late": in_subflows(behind(_SLEEPER, deadline_s=1), sleep(2_000)),
    "subflow: parked holder, woken late": in_subflows(behind(*OUTAGE, deadline_s=1), sleep(2_000)),
    "subflow: parent's fallback": in_subflows(behind(_SLOW), otherwise="bob"),
    "subflow: parent's fallback, woken": in_subflows(behind(_SLOW), sleep(), otherwise="bob"),
    "subflow: outage, started": in_subflows(Workload((*rush(_PAY_AND_FAIL, NO_CALLER), _REPAIR))),
    "subflow: outage, woken": in_subflows(Workload((*rush(_PAY_AND_FAIL), _REPAIR)), sleep()),
    "subflow: short outage": in_subflows(Workload((*rush(_PAY_AND_FAIL, at_s=30), _REPAIR))),
    "subflow: slow call, started": in_subflows(Workload(rush((pay(34_000),), NO_CALLER)[:2])),
}


def payment_outage(until_s: int, otherwise: str = "") -> Workload:
    """Four orders a second for ten seconds, which open the provider's circuit breaker."""
    payment = Action(Verb.PAY_BROKEN, other=otherwise)
    orders = (Order(n / 4, (payment,)) for n in range(40))
    # A call of its own would be turned away by the breaker, so another provider ends the outage.
    repair = Order(until_s, (Action(Verb.REPAIR_ELSEWHERE),), goal=Goal.NONE)
    return Workload((*orders, repair), charges_max=1)


def payment_outages(until_s: int) -> dict[str, Workload]:
    plain = payment_outage(until_s)
    with_fallback = payment_outage(until_s, otherwise="invoice")
    workloads = {
        "direct": plain,
        "direct, fallback": with_fallback,
        "subflow": in_subflows(plain),
        "subflow, fallback inside": in_subflows(with_fallback),
        "subflow, parent's fallback": in_subflows(plain, otherwise="invoice"),
    }
    return {f"{until_s} s outage: {name}": workload for name, workload in workloads.items()}


PAYMENT_OUTAGES = payment_outages(10) | payment_outages(22) | payment_outages(60)

WORKLOADS = _DIRECT | MOVED_TO_SUBFLOWS | SUBFLOWS | PAYMENT_OUTAGES
