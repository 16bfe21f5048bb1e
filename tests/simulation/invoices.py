"""Started sagas that send an invoice number to a provider, which is down for a while.

Whenever one of them is parked or crashes, another takes its number.
"""

from dataclasses import replace
from datetime import timedelta
from functools import cache
from typing import override

from raytx import App, Flow, RollbackOrder, Saga, SerializableService, State, Step, Tx
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.seeded_random import SeededRandom
from simulation.generated import Input
from simulation.programs import Carrier, Program, Receipt

FEATURES = ("is reversed", "is delayed")


class Invoices(SerializableService):
    name = "invoices"

    def transact_number(self, state: State, _number: int) -> int:
        state["last"] = state.get("last", 0) + 1
        return state["last"]


def plan_of(_flow: str, number: int) -> list[str]:
    return [feature for bit, feature in enumerate(FEATURES) if number >> bit & 1]


async def bill(tx: Tx, data: Input) -> None:
    plan = plan_of("bill", data.number)
    at = tx.now + timedelta(milliseconds=300) if "is delayed" in plan else None
    saga = "renewal_reversed" if "is reversed" in plan else "renewal"
    tx.start(saga, data, key=f"renewal/{tx.transaction}", at=at)


def _call(name: str, after: str, salt) -> Step:
    def request(context) -> Program:
        return Program(salt=salt(context.results[after]))

    return Step(
        name=name,
        service="carrier",
        operation="run",
        request=request,
        after=[after],
        compensation="void",
    )


_STEPS = [
    Step(name="number", service="invoices", request=lambda context: context.input.number),
    _call("charge", "number", int),
    _call("insure", "number", lambda number: number // 2),
    _call("ship", "charge", lambda result: result["digest"]),
    Step(
        name="receipt",
        service="carrier",
        request=lambda context: Receipt(transaction=str(context.results["ship"]), holds=[]),
        after=["ship"],
        after_commit=True,
    ),
]
_SERVICES = [Invoices(), Carrier()]
app = App(
    _SERVICES,
    [
        Flow(name="bill", input=Input, run=bill, services=[], example=lambda n: {"number": n}),
        Saga(
            name="renewal",
            input=Input,
            steps=_STEPS,
            deadline_ms=6_000,
            rollback_order=RollbackOrder.PARALLEL,
        ),
        Saga(name="renewal_reversed", input=Input, steps=_STEPS),
    ],
)


class Billing(Workload):
    @override
    def draw(self, rng: SeededRandom) -> Options:
        options = super().draw(rng)
        transactions = rng.pick("renewals", (2, 3, 4))
        first_example = rng.between("features", 0, 3)
        outage_ms = rng.pick("outage", (0, 8_000, 15_000, 15_000))
        downtime_ms = rng.pick("downtime", (0, 0, 60_000))
        return replace(
            options,
            transactions=transactions,
            first_example=first_example,
            call_outage_ms=outage_ms,
            restore_after_ms=0 if options.clock_jump_ms else downtime_ms,
            bad_release="",
        )


@cache
def simulator() -> Simulator:
    return Simulator(Billing(app, "bill"))
