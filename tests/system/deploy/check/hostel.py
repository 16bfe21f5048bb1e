"""An app that tests edit as text: a stay is paid, waits for an approval, and is confirmed."""

from pydantic import BaseModel

from raytx import App, NotYet, RetryPolicy, RollbackOrder, Saga, Service, State, Step


class Stay(BaseModel):
    guest: str
    nights: int = 2


class Charge(BaseModel):
    payer: str
    amount: int


class Receipt(BaseModel):
    charged: int


class Review(BaseModel):
    name: str
    paid: int


class Letter(BaseModel):
    text: str


class Done(BaseModel):
    pass


class Till(Service):
    name = "till"

    def prepare_charge(self, state: State, request: Charge) -> Receipt:
        return Receipt.model_validate({"charged": request.amount, "number": 1})

    def commit_charge(self, state: State, request: Charge, result: Receipt) -> None:
        if request.payer == "stuck":
            raise RuntimeError("the drawer is stuck")

    def rollback_charge(self, state: State, request: Charge, result: Receipt) -> None: ...


class Desk(Service):
    name = "desk"

    def prepare_review(self, state: State, request: Review) -> Done | NotYet:
        return NotYet("a reviewer is asked") if request.name.startswith("waits") else Done()

    def commit_review(self, state: State, request: Review, result: Done) -> None: ...

    def rollback_review(self, state: State, request: Review, result: Done) -> None: ...

    def perform_confirm(self, state: State, request: Letter) -> Done:
        return Done()


def charge(context):
    return {"payer": context.input.guest, "amount": 50 * context.input.nights}


def review(context):
    return {"name": context.input.guest, "paid": context.results["pay"]["charged"]}


pay = Step(
    name="pay",
    service="till",
    operation="charge",
    request=charge,
    compensation="refund",
    finish_retry=RetryPolicy(attempts_max=1),
)
approve = Step(name="review", service="desk", request=review, after=["pay"], compensation="none")
confirm = Step(
    name="confirm",
    service="desk",
    request=lambda _: Letter(text="Welcome"),
    after=["review"],
    after_commit=True,
)
stay = Saga(
    name="stay",
    version=1,
    input=Stay,
    steps=[pay, approve, confirm],
    rollback_order=RollbackOrder.PARALLEL,
)
app = App([Till(), Desk()], [stay])
