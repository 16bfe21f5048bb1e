"""A value of any model type crosses every boundary unchanged, or is refused naming its field.

A seed determines the types and the value. For a longer run, set RAYTX_TYPE_SEEDS to a range such
as 1000:5000.
"""

import re
from collections import deque
from dataclasses import fields, is_dataclass
from datetime import datetime, time
from decimal import Decimal

import pytest
from pydantic import BaseModel

from raytx import DefiniteError
from unit.values.generated_values import SEEDS, Trip, example
from unit.values.type_grammar import Box

# A default need not have a JSON form
pytestmark = pytest.mark.filterwarnings("ignore::pydantic.json_schema.PydanticJsonSchemaWarning")
FIELD = re.compile(r"\b(field_\d|inside|part|more)\b")


BORDERS = [name for name in vars(Trip) if not name.startswith("_")]


def difference(sent, got, path="value"):
    """Describe the first difference in value, class or set fields; "" if there is none."""
    if type(sent) is not type(got):
        return f"{path}: {sent!r} arrived as {got!r}"
    if isinstance(sent, BaseModel):
        if sent.model_fields_set != got.model_fields_set:
            return f"{path}: set fields {sent.model_fields_set} became {got.model_fields_set}"
        sent = dict(sent)
        got = dict(got)
    elif is_dataclass(sent):
        sent, got = ({f.name: getattr(one, f.name) for f in fields(one)} for one in (sent, got))
    elif isinstance(sent, set | frozenset):
        sent = sorted(sent, key=repr)
        got = sorted(got, key=repr)
    elif isinstance(sent, datetime | time | Decimal):
        sent = str(sent)
        got = str(got)
    if isinstance(sent, dict):
        parts = [("keys", list(sent), list(got)), *((k, sent[k], got.get(k)) for k in sent)]
    elif isinstance(sent, list | tuple | deque) and len(sent) == len(got):
        parts = zip(range(len(sent)), sent, got, strict=True)
    else:
        return "" if sent == got else f"{path}: {sent!r} arrived as {got!r}"
    return next(filter(None, (difference(a, b, f"{path}.{key}") for key, a, b in parts)), "")


def fault_at(border, model, value, *, may_refuse):
    trip = Trip(model, value)
    try:
        getattr(trip, border)()
    except (DefiniteError, AssertionError) as error:
        # If a scenario does not commit, its error has the outcome's message before the trace.
        message = "\n".join(str(error).splitlines()[:4])
        is_clear = FIELD.search(message) and "read back" in message
        return "" if may_refuse and is_clear and not trip.arrived else f"refused: {message}"
    if not trip.arrived:
        return "nothing arrived"
    return next(filter(None, (difference(value, one) for one in trip.arrived)), "")


@pytest.mark.parametrize("seed", SEEDS)
def test_a_value_arrives_as_it_was_sent_or_is_refused(seed):
    grammar, model, value = example(seed)
    # This validator's change cannot be undone, so the value may be refused.
    may_refuse = "growing" in grammar.used
    faults = {one: fault_at(one, model, value, may_refuse=may_refuse) for one in BORDERS}
    found = [f"{border}: {fault}" for border, fault in faults.items() if fault]
    if found:
        pytest.fail("\n".join([repr(value), *found]), pytrace=False)


class Charge(BaseModel):
    amount: Decimal = Decimal(0)


class Refund(BaseModel):
    amount: Decimal = Decimal(0)


@pytest.mark.parametrize(
    ("sent", "got"),
    [
        (Box(inside=Refund()), Box(inside=Charge())),
        (Refund(), Refund(amount=0)),
        (Refund(amount="1.50"), Refund(amount="1.5")),
        ({"a": (1,)}, {"a": [1]}),
        ({1: 1}, {True: 1}),
        ([1], [1, 1]),
        ({"a"}, {"b"}),
    ],
)
def test_the_comparison_finds_each_kind_of_change(sent, got):
    assert difference(sent, got)
    assert not difference(sent, sent)
