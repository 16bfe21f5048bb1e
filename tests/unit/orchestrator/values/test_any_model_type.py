"""A value of any model type crosses every boundary unchanged, or is refused naming its field.

A seed determines the types and the value. For a longer run, set RAYTX_TYPE_SEEDS to a range such
as 1000:5000.
"""

import os
import re
from collections import deque
from dataclasses import fields, is_dataclass
from datetime import datetime, time
from decimal import Decimal

import pytest
from pydantic import BaseModel

from raytx import App, DefiniteError, Event, Flow, Saga, Service, State, Step, Tx
from raytx.testing import ServiceBench, given
from unit.orchestrator.values.type_grammar import Box, Grammar

SEEDS = range(*map(int, os.environ.get("RAYTX_TYPE_SEEDS", "0:150").split(":")))
# A default need not have a JSON form
pytestmark = pytest.mark.filterwarnings("ignore::pydantic.json_schema.PydanticJsonSchemaWarning")
FIELD = re.compile(r"\b(field_\d|inside|part|more)\b")


class Nothing(BaseModel):
    pass


class Trip:
    """Sends one value across a boundary; each boundary returns the copies that arrived."""

    def __init__(self, model, value):
        self.model, self.value, self.arrived = model, value, []

    def input(self):
        async def run(tx: Tx, data):
            self.arrived.append(data)

        self._commit(*self._flow(run, self._desk(), self.model), self.value)

    def flow_request(self):
        async def run(tx: Tx, _):
            await tx.step("desk.take", self.value)

        self._commit(*self._flow(run, self._desk(request=self.model)))

    def saga_request(self):
        self._saga(self._desk(request=self.model), self.value)

    def request_as_data(self):
        self._saga(self._desk(request=Box[self.model]), {"inside": self.value})
        self.arrived = [box.inside for box in self.arrived]

    def result(self):
        async def run(tx: Tx, _):
            self.arrived.append(await tx.step("desk.take", Nothing()))

        self._commit(*self._flow(run, self._desk(result=self.model)))

    def event(self):
        event = Event("sent", self.model)

        async def run(tx: Tx, _):
            self.arrived.append(await tx.wait(event))

        app, flow = self._flow(run, self._desk(), events=[event])
        given(app).submitted(flow, {}).signalled(event, self.value).expect("COMMITTED")

    def return_value(self):
        self.arrived.append(self._returned(self.model, self.value))

    def nested_return_value(self):
        self.arrived += self._returned(list[self.model] | None, [self.value])

    def query_request(self):
        ServiceBench(self._desk(request=self.model)).query("look", self.value)

    def _returned(self, annotation, value):
        async def run(tx: Tx, _) -> annotation:
            return value

        return self._commit(*self._flow(run, self._desk())).value()

    def _saga(self, desk, request):
        step = Step(name="take", service="desk", request=lambda _: request, compensation="drop")
        saga = Saga(name="trip", input=Nothing, steps=[step])
        self._commit(App(services=[desk], sagas=[saga]), saga)

    def _flow(self, run, desk, model=Nothing, events=()):
        flow = Flow(name="trip", input=model, run=run, services=[desk], events=events)
        return App(services=[desk], sagas=[flow]), flow

    def _commit(self, app, saga, data=None):
        return given(app).submitted(saga, {} if data is None else data).expect("COMMITTED")

    def _desk(self, request=Nothing, result=Nothing):
        returned, asks, gives = Nothing() if result is Nothing else self.value, request, result

        def note(*values):
            self.arrived += [one for one in values if type(one) is not Nothing]

        class Desk(Service):
            name = "desk"

            def prepare_take(self, state: State, request: asks) -> gives:
                note(request)
                return returned

            def commit_take(self, state: State, request: asks, result: gives) -> None:
                note(request, result)

            def rollback_take(self, state: State, request: asks, result: gives) -> None: ...

            def query_look(self, state: State, request: asks) -> gives:
                note(request)
                return returned

        return Desk()


BORDERS = [name for name in vars(Trip) if not name.startswith("_")]


def difference(sent, got, path="value"):
    """Describe the first difference in value, class or set fields; "" if there is none."""
    if type(sent) is not type(got):
        return f"{path}: {sent!r} arrived as {got!r}"
    if isinstance(sent, BaseModel):
        if sent.model_fields_set != got.model_fields_set:
            return f"{path}: set fields {sent.model_fields_set} became {got.model_fields_set}"
        sent, got = dict(sent), dict(got)
    elif is_dataclass(sent):
        sent, got = ({f.name: getattr(one, f.name) for f in fields(one)} for one in (sent, got))
    elif isinstance(sent, set | frozenset):
        sent, got = sorted(sent, key=repr), sorted(got, key=repr)
    elif isinstance(sent, datetime | time | Decimal):
        sent, got = str(sent), str(got)
    if isinstance(sent, dict):
        parts = [("keys", list(sent), list(got)), *((k, sent[k], got.get(k)) for k in sent)]
    elif isinstance(sent, list | tuple | deque) and len(sent) == len(got):
        parts = zip(range(len(sent)), sent, got, strict=True)
    else:
        return "" if sent == got else f"{path}: {sent!r} arrived as {got!r}"
    return next(filter(None, (difference(a, b, f"{path}.{key}") for key, a, b in parts)), "")


def example(seed):
    grammar = Grammar(seed)
    kind = grammar.model(depth=seed % 3)
    return grammar, kind.annotation, kind.make()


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
