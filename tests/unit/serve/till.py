"""An app with exact amounts and results that have a JSON form, and a client that runs it."""

from __future__ import annotations

from datetime import timedelta
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

from pydantic import BaseModel, ConfigDict, Field

from raytx import App, DefiniteError, Saga, Service, Settings, State, Step
from raytx.client.handle import Handle, Outcome, OutcomeKind
from raytx.definitions.definition import encode_plain
from raytx.values.json_styles import NO_STYLES
from raytx.wire.messages import StepResult


class Payment(BaseModel):
    amount: Decimal
    count: int = 1


class Paid(BaseModel):
    model_config = ConfigDict(ser_json_timedelta="float")

    amount: Decimal = Field(serialization_alias="paidAmount")
    lasts: timedelta = timedelta(minutes=1)


class Refunded(Paid):
    amount: Decimal = Field(serialization_alias="refundedAmount")


class Till(Service):
    name = "till"

    def prepare_pay(self, state: State, request: Payment) -> Paid:
        return Paid(amount=request.amount)

    def commit_pay(self, state: State, request: Payment, result: Paid) -> None: ...

    def rollback_pay(self, state: State, request: Payment, result: Paid) -> None: ...

    def prepare_refund(self, state: State, request: Payment) -> Refunded:
        return Refunded(amount=request.amount)

    def commit_refund(self, state: State, request: Payment, result: Refunded) -> None: ...

    def rollback_refund(self, state: State, request: Payment, result: Refunded) -> None: ...

    def query_quote(self, state: State, request: Payment) -> Paid:
        return Paid(amount=request.amount)


def saga(name: str, operation: str) -> Saga:
    step = Step(
        name="step",
        service="till",
        operation=operation,
        request=lambda given: given.input,
        compensation="undo",
    )
    return Saga(name=name, input=Payment, steps=[step])


APP = App(services=[Till()], flows=[saga("pay", "pay"), saga("place_order", "refund")])


class Client:
    """Commits every submit at once, and binds its key to its encoded input as the log does."""

    def __init__(self) -> None:
        self.deployment = SimpleNamespace(
            app=APP, record=SimpleNamespace(json_styles=NO_STYLES), settings=Settings()
        )
        self._inputs: dict[str, bytes] = {}

    def submit(self, name: str, data: Any, *, key: str | None, **_: Any) -> Handle:
        payload = APP.flow_named(name).encode_input(data)
        key = key or "made"
        handle = Handle(key, 1, lambda one: one)
        if self._inputs.setdefault(key, payload) != payload:
            handle.settle(None, DefiniteError("E_KEY_CONFLICT", "another input"))
        else:
            paid = Till().prepare_pay({}, APP.flow_named(name).decode_input(payload))
            results = (StepResult("step", encode_plain(paid)),)
            handle.settle(Outcome("0" * 32, key, OutcomeKind.COMMITTED, encoded=results), None)
        return handle
