"""SmallBank's transactions, and the result checks that both systems share."""

import random
from itertools import accumulate
from typing import NamedTuple

from benchmarks.run_plan import Measured, Plan
from benchmarks.smallbank.app import NOT_COVERED, PENALTY_MINOR
from raytx.loadgen.clients.measurements import Tally

MIX = {
    "amalgamate": 15,
    "balance": 15,
    "deposit_checking": 15,
    "send_payment": 25,
    "transact_savings": 15,
    "write_check": 15,
}
AMOUNTS_MINOR = {
    "deposit_checking": 130,
    "send_payment": 500,
    "transact_savings": 2_020,
    "write_check": 500,
}
# The opening balance of each account.
OPENING_MINOR = 3_000_000
# The transactions that bring money into the bank, or take it out.
_SIGNS = {"deposit_checking": 1, "transact_savings": -1, "write_check": -1}


class BankRequest(NamedTuple):
    """One transaction. `other` is a second customer, which only two kinds of transaction use."""

    kind: str
    customer: int
    other: int
    amount_minor: int


def calls_of(plan: Plan) -> list[BankRequest]:
    chance = random.Random(plan.seed)
    # Scatter the popular customers, so that they do not share a table or index page.
    customers = chance.sample(range(plan.customers), plan.customers)
    weights = list(accumulate(rank**-plan.zipf for rank in range(1, plan.customers + 1)))
    calls: list[BankRequest] = []
    for kind in chance.choices(list(MIX), list(MIX.values()), k=plan.warm_up + plan.orders):
        (customer,) = (other,) = chance.choices(customers, cum_weights=weights)
        while other == customer:
            (other,) = chance.choices(customers, cum_weights=weights)
        calls.append(BankRequest(kind, customer, other, AMOUNTS_MINOR.get(kind, 0)))
    return calls


def check_run(
    measured: Measured, plan: Plan, warm_up: Tally, tally: Tally, *, held_minor: int, penalties: int
) -> None:
    business = tally.orders.aborted_by_code[NOT_COVERED]
    conflicts = measured.orders - measured.committed - business
    measured.figures |= {
        "commits_per_s": measured.committed / measured.wall_s,
        "business_aborts": float(business),
        "conflict_aborts": float(conflicts),
        "in_flight": float(plan.concurrency),
    }
    problem = f"{measured.orders} of {plan.orders} transactions have an outcome"
    measured.require(measured.orders == plan.orders, problem)
    measured.require(not conflicts, f"transactions aborted: {dict(tally.orders.aborted_by_code)}")
    expected_minor = 2 * plan.customers * OPENING_MINOR - penalties * PENALTY_MINOR
    for kind, sign in _SIGNS.items():
        commits = sum(phase.by_saga[kind].committed for phase in (warm_up, tally))
        expected_minor += sign * commits * AMOUNTS_MINOR[kind]
    problem = f"the accounts hold {held_minor}, but the commits add up to {expected_minor}"
    measured.require(held_minor == expected_minor, problem)
