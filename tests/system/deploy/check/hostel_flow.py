"""A flow that tests edit as text: a stay is paid, waits for a review, gets a bed and a key."""

from datetime import timedelta

from pydantic import BaseModel

from raytx import Abort, App, Event, Flow, SerializableService, Service, State, Step, Tx


class Stay(BaseModel):
    guest: str
    nights: int = 2


class Charge(BaseModel):
    amount: int


class Receipt(BaseModel):
    charged: int


class Verdict(BaseModel):
    approved: bool


class Bed(BaseModel):
    number: int


class Letter(BaseModel):
    text: str


class Till(Service):
    name = "till"

    def prepare_charge(self, state: State, request: Charge) -> Receipt:
        return Receipt(charged=request.amount)

    def commit_charge(self, state: State, request: Charge, result: Receipt) -> None: ...

    def rollback_charge(self, state: State, request: Charge, result: Receipt) -> None: ...


class Beds(SerializableService):
    name = "beds"

    def transact_take(self, state: State, request: Stay) -> Bed:
        state[request.guest] = 7
        return Bed(number=7)


class Door(Service):
    name = "door"

    def prepare_key(self, state: State, request: Bed) -> Bed:
        return request

    def commit_key(self, state: State, request: Bed, result: Bed) -> None: ...

    def rollback_key(self, state: State, request: Bed, result: Bed) -> None: ...


class Mail(Service):
    name = "mail"

    def perform_send(self, state: State, request: Letter) -> Letter:
        return request


till, beds, door, mail = Till(), Beds(), Door(), Mail()
services = [till, beds, door, mail]
review = Event("review", Verdict)


async def book(tx: Tx, stay: Stay) -> None:
    await tx.step(till.prepare_charge, Charge(amount=50 * stay.nights))
    if stay.guest.startswith("waits"):
        verdict = await tx.wait(review, timeout=timedelta(days=3))
        if not verdict.approved:
            raise Abort("REJECTED")
    if stay.guest == "banned":
        raise Abort("BANNED")
    bed = await tx.step(beds.transact_take, stay)
    await tx.step(door.prepare_key, bed)
    tx.after_commit(mail.perform_send, Letter(text="Welcome"))


sorry = Step(
    name="sorry",
    service="mail",
    operation="send",
    request=lambda context: {"text": f"Sorry: {context.abort.code}"},
    after_abort=True,
)
stay = Flow(
    name="stay", version=1, input=Stay, run=book, services=services, events=[review], steps=[sorry]
)
app = App(services, [stay])
