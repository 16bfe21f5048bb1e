"""A start calls a message invalid only if the deployed code does."""

import asyncio
import sys
import types
from datetime import UTC, datetime
from typing import Annotated, Literal
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, BaseModel, Field, create_model

from polling import WAIT_S
from raytx import App, DefiniteError, Flow, IndefiniteError, Tx, connect

ERRORS = {
    error.__name__: error
    for error in (
        *(AttributeError, KeyError, ZeroDivisionError, StopIteration, SystemExit),
        *(asyncio.CancelledError, ConnectionError, TimeoutError),
    )
}


def tidy(note: str) -> str:
    if note in ERRORS:
        raise ERRORS[note]
    return note


class Line(BaseModel):
    added: datetime = Field(default_factory=lambda: datetime.now(UTC))


class Order(BaseModel):
    currency: Literal["EUR", "GBP"] = "EUR"
    note: Annotated[str, AfterValidator(tidy)] = ""
    reference: UUID = Field(default_factory=uuid4)
    lines: list[Line] = Field(default_factory=list)


async def place(tx: Tx, order) -> None: ...


def app_of(model: type[BaseModel]) -> App:
    return App(services=[], flows=[Flow(name="order", input=model, run=place, services=[])])


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "checked_shop", types.ModuleType("checked_shop"))
    sys.modules["checked_shop"].app = app_of(Order)
    with (
        connect(tmp_path, app="checked_shop:app", in_process=True),
        connect(tmp_path, start=False) as consumer,
    ):
        yield consumer


def outdate(client, currency=(Literal["EUR"], "EUR")) -> None:
    client.deployment.app = app_of(create_model("Order", __base__=Order, currency=currency))


def test_whatever_a_validator_raises_is_one_of_the_two_errors(client) -> None:
    for name, error in ERRORS.items():
        expected = IndefiniteError if issubclass(error, OSError) else DefiniteError
        with pytest.raises(expected, match=rf"{name}.*test_start_inputs\.py"):
            client.start("order", {"note": name}, key="one").answer(WAIT_S)
    assert client.start("order", {}, key="one").answer(WAIT_S)


@pytest.mark.parametrize(
    ("currency", "message"),
    [
        ((Literal["EUR"], "EUR"), {"currency": "GBP"}),
        (
            (Annotated[Literal["EUR", "GBP"], AfterValidator(lambda c: {"EUR": c}[c])], "EUR"),
            {"currency": "GBP"},
        ),
        ((str, ...), {}),
        ((str, "DEM"), {}),
    ],
    ids=["choices", "validator", "required", "default"],
)
def test_outdated_code_makes_only_an_invalid_order_a_dead_letter(client, currency, message) -> None:
    outdate(client, currency)
    with pytest.raises(IndefiniteError, match="run the same code"):
        client.start("order", message, key="valid").answer(WAIT_S)
    with pytest.raises(DefiniteError, match="currency"):
        client.start("order", {"currency": "XXX"}, key="invalid").answer(WAIT_S)


def test_the_verdict_waits_for_a_deployment_that_does_not_answer(client, monkeypatch) -> None:
    with monkeypatch.context() as outage:
        outage.setattr(client.deployment, "ask", lambda *_: [None])
        patient = client.start("order", {"currency": "XXX"}, key="patient")
        with pytest.raises(IndefiniteError, match="did not confirm"):
            client.start("order", {"currency": "XXX"}, key="hurried", timeout_s=0.1).answer(WAIT_S)
    with pytest.raises(DefiniteError, match="currency"):
        patient.answer(WAIT_S)


def test_a_conflict_names_a_default_factory_only_if_that_is_its_sole_cause(client) -> None:
    fixed = {"reference": str(uuid4())}
    for key, first, again, field in [
        ("plain", {}, {}, "reference"),
        ("model", Order(), Order(), "reference"),
        ("nested", fixed | {"lines": [{}]}, fixed | {"lines": [{}]}, "added"),
        ("given", {}, fixed, ""),
        ("another field", {}, {"note": "gift"}, ""),
        ("empty default", fixed | {"lines": [{}]}, fixed, ""),
    ]:
        client.start("order", first, key=key).answer(WAIT_S)
        with pytest.raises(DefiniteError, match="E_KEY_CONFLICT") as conflict:
            client.start("order", again, key=key).answer(WAIT_S)
        assert (key, "default_factory" in conflict.value.message) == (key, bool(field))
        assert field in conflict.value.message
