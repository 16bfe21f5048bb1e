"""A dairy, whose data has a spent key, an open batch, a held turn and an awaited `perform_` step.

Its flows must keep their steps, because the samples of formats 28 and 29 were made with them.
"""

from datetime import timedelta

from pydantic import BaseModel

from raytx import App, BatchResult, Call, Event, Flow, Service, Turns, Tx

APP = "release.dairy:app"
# The action, the household and the reference of each call that the provider has got in this process.
CALLS: list[tuple[str, str, str]] = []


class Household(BaseModel):
    name: str


class Round(BaseModel):
    names: list[str]


class Bank(Service):
    name = "bank"
    keys_kept_ms = timedelta(days=1)

    async def prepare_charge(self, call: Call, household: Household) -> None:
        CALLS.append(("authorize", household.name, call.reference))

    async def commit_charge(self, call: Call, household: Household, _result: None) -> None:
        CALLS.append(("capture", household.name, call.reference))

    async def rollback_charge(self, call: Call, household: Household, _result: None) -> None:
        CALLS.append(("void", household.name, call.reference))

    async def perform_refund(self, call: Call, household: Household) -> str:
        CALLS.append(("refund", household.name, call.reference))
        return f"refund to {household.name}"


bank = Bank()
turns = Turns()
at_home = Event("at_home", bool)


@Flow.define(services=[bank, turns], events=[at_home])
async def deliver(tx: Tx, household: Household) -> None:
    await turns.take(tx, household.name)
    await tx.step(bank.prepare_charge, household)
    if household.name.startswith("absent"):
        await tx.wait(at_home)


@Flow.define(services=[bank], events=[at_home])
async def take_back(tx: Tx, household: Household) -> str:
    refund = await tx.step(bank.perform_refund, household)
    await tx.wait(at_home)
    return refund


@Flow.define(services=[])
async def report(_tx: Tx, result: BatchResult) -> int:
    return result.committed


@Flow.define(services=[])
async def go_round(tx: Tx, today: Round) -> None:
    stops = {f"stop/{name}": Household(name=name) for name in today.names}
    tx.start_all(deliver, stops, key="report", then=report)


app = App(flows=[deliver, take_back, report, go_round])
