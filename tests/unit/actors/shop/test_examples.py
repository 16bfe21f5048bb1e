"""A saga's examples are validated on first use, and the shop's examples are valid."""

from __future__ import annotations

import pytest
from pydantic import BaseModel, StrictInt

from raytx.actors.shop import app, place_order
from raytx.application.app import App
from raytx.definitions.definition import Step
from raytx.definitions.saga import Saga
from raytx.errors import DefiniteError


class Input(BaseModel):
    amount: StrictInt


def saga(**more) -> Saga:
    steps = [Step(name="a", service="s", request=lambda ctx: {}, compensation="undo")]
    return Saga(name="sample", input=Input, steps=steps, **more)


def test_an_example_can_be_plain_data_or_a_model() -> None:
    assert saga(example=lambda n: {"amount": n}).sample(3) == Input(amount=3)
    assert saga(example=lambda n: Input(amount=n)).sample(3) == Input(amount=3)


@pytest.mark.parametrize(
    ("made", "says"),
    [
        (saga(), "saga 'sample' has no example: add example"),
        (saga(example=lambda n: {"amount": "1"}), "its example 5 is not a valid input: amount: "),
        (saga(example=lambda n: 1 // 0), "its example 5 raised ZeroDivisionError"),
    ],
)
def test_an_invalid_example_is_reported_at_first_use(made: Saga, says: str) -> None:
    with pytest.raises(DefiniteError, match=says) as caught:
        made.sample(5)
    assert caught.value.code == "E_SAGA_DEFINITION"


@pytest.mark.parametrize(
    ("opening", "says"),
    [
        (
            [("open_books", {})],
            "opening transaction 0: open_books: input: .*give at least one line",
        ),
        (
            [app.opening[0], ("nothing", {})],
            "opening transaction 1: flow: this app has no flow 'nothing'",
        ),
        ([{"stock": []}], r"opening transaction 0: write \(flow name, input\)"),
    ],
)
def test_invalid_opening_transactions_are_reported_at_first_use(opening, says: str) -> None:
    made = App(app.services, app.flows, opening)
    with pytest.raises(DefiniteError, match=says) as caught:
        made.opening_inputs()
    assert caught.value.code == "E_SAGA_DEFINITION"


def test_the_shipped_examples_are_valid_and_distinct_inputs() -> None:
    assert [made.name for made, _ in app.opening_inputs()] == ["open_books", "place_order"]
    for made in app.flows:
        encoded = [made.encode_input(made.sample(number)) for number in range(64)]
        assert len(set(encoded)) == 64
    assert len({place_order.sample(number).order_id for number in range(64)}) == 64
