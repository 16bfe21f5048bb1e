"""An app whose minimum order can be set wrongly, with a provider that remembers its answers."""

from pydantic import BaseModel

from polling import WAIT_S
from raytx import (
    Abort,
    App,
    Call,
    Event,
    Flow,
    Refused,
    Saga,
    SerializableService,
    Service,
    State,
    Step,
    Tx,
)
from stored_data.clinic import settle


class Refill(BaseModel):
    patient: str
    packs: int = 1


class Stock(SerializableService):
    name = "stock"

    def transact_take(self, state: State, packs: int) -> int:
        state["sold"] = state.get("sold", 0) + packs
        return state["sold"]


class Insurer(Service):
    """Like a real provider, it repeats its first answer to a key."""

    name = "insurer"
    call_ms_max = 1_000
    minimum = 0
    answers = {}
    paid = {}
    letters = []

    async def prepare_claim(self, call: Call, refill: Refill) -> Refused | None:
        is_accepted = self.answers.setdefault(call.reference, refill.packs >= Insurer.minimum)
        return None if is_accepted else Refused("BELOW_MINIMUM")

    async def commit_claim(self, call: Call, refill: Refill, result: None) -> None:
        self.paid[call.reference] = refill.patient

    async def rollback_claim(self, call: Call, refill: Refill, result: None) -> None: ...

    async def perform_write(self, call: Call, refill: Refill) -> None:
        self.letters.append(refill.patient)


def reset(minimum: int) -> None:
    Insurer.minimum = minimum
    for books in (Insurer.answers, Insurer.paid, Insurer.letters):
        books.clear()


def paid() -> list[str]:
    return sorted(Insurer.paid.values())


async def fill(tx: Tx, refill: Refill) -> int:
    await tx.step("insurer.claim", refill)
    return await tx.step("stock.take", refill.packs)


async def fill_if_approved(tx: Tx, refill: Refill) -> int:
    await tx.wait(approved)
    return await fill(tx, refill)


async def renew(tx: Tx, refill: Refill) -> None:
    """A series that counts down, and sleeps at the last pack."""
    if refill.packs < Insurer.minimum:
        raise Abort("E_TOO_LITTLE")
    if refill.packs == 1:
        await tx.wait(approved)
    left = refill.packs - 1
    tx.start("renew", Refill(patient=refill.patient, packs=left), key=f"left-{left}")


async def refer(tx: Tx, refill: Refill) -> None:
    tx.start("fill", refill, key=refill.patient)


def flow(name: str, run, **more) -> Flow:
    return Flow(name=name, input=Refill, run=run, services=services, events=[approved], **more)


def step(operation: str, **more) -> Step:
    return Step(
        name=operation, service="insurer", operation=operation, request=lambda c: c.input, **more
    )


services = [Stock(), Insurer()]
approved = Event("approved", Refill)
claim = step("claim", compensation="void")
apology = step("write", after_abort=True)
FLOWS = [
    flow("fill", fill, labels=lambda refill: {"patient": refill.patient}),
    flow("approve", fill_if_approved),
    flow("renew", renew),
    flow("refer", refer),
    flow("polite", fill, steps=[apology]),
    Saga(name="declared", input=Refill, steps=[claim]),
    Saga(name="polite_declared", input=Refill, steps=[claim, apology]),
]
app = App(services, FLOWS)


def refuse(client, *patients: str, flow: str = "fill") -> list[str]:
    """Queue orders that the wrong minimum refuses, and then correct the minimum."""
    Insurer.minimum = 5
    ids = [client.start(flow, {"patient": name}, key=name).answer(WAIT_S) for name in patients]
    assert {outcome_of(client, name).code for name in patients} == {"BELOW_MINIMUM"}
    settle(client)
    Insurer.minimum = 0
    return ids


def outcome_of(client, key: str):
    return client.lookup(key=key).applied().answer(WAIT_S)
