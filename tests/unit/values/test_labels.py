"""The labels of a saga become text, and invalid labels are refused before anything is sent."""

from decimal import Decimal
from enum import Enum
from uuid import UUID

import pytest
from pydantic import BaseModel, SecretStr

from raytx import DefiniteError, Saga, Step
from raytx.values.labels import parse_labels


class Order(BaseModel):
    email: str = "ann@example.org"


class Tier(Enum):
    GOLD = "gold"


def saga(labels) -> Saga:
    step = Step(name="pay", service="bank", request=lambda _: {}, compensation="refund")
    return Saga(name="order", input=Order, steps=[step], labels=labels)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (7, "7"),
        (True, "true"),
        (Tier.GOLD, "gold"),
        (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
        (Decimal("10.50"), "10.5"),
        (Decimal("1E+2"), "100"),
        ("e\u0301", "é"),
    ],
)
def test_values_become_text_and_none_is_left_out(value, text) -> None:
    assert saga(lambda _: {"b": value, "a": None}).labels_of(Order()) == (("b", text),)


@pytest.mark.parametrize(
    ("labels", "problem"),
    [
        (lambda order: order.email, "order: labels: must be a dict"),
        (lambda _: {f"l{number}": "" for number in range(9)}, "at most 8 labels"),
        (lambda _: {"a=b": "c"}, "'a=b' is not a valid name"),
        (lambda _: {"a": "x" * 257}, "labels: a has 257 characters, but the limit is 256"),
        (lambda _: {"a": "x\0"}, "labels: a must not contain control characters"),
        (lambda _: {"a": SecretStr("x")}, "labels: a must be text.*got SecretStr"),
        (lambda order: {"a": order.mail}, "labels function raised AttributeError.*test_labels.py"),
    ],
)
def test_invalid_labels_fail_in_the_caller(labels, problem) -> None:
    with pytest.raises(DefiniteError, match=f"E_INVALID_INPUT: .*{problem}"):
        saga(labels).encode_input({})


def test_labels_must_be_a_function() -> None:
    with pytest.raises(DefiniteError, match="`labels` must be a function of the input"):
        saga({"customer": "ann"})


def test_typed_labels_are_split_at_the_first_equals_sign() -> None:
    assert parse_labels(["a=b=c", "d="], "--label") == {"a": "b=c", "d": ""}
    for typed in (["ann"], ["a=b", "a=c"]):
        with pytest.raises(DefiniteError, match="--label: "):
            parse_labels(typed, "--label")
