"""Example values of generated model types."""

import os

from pydantic import BaseModel

from raytx import App, Event, Flow, Saga, Service, State, Step, Tx
from raytx.testing import ServiceBench, given
from samples import sample
from unit.values.type_grammar import Box, Grammar

SEEDS = range(
    *map(int, os.environ.get("RAYTX_TYPE_SEEDS", sample("0:24", long="0:150")).split(":"))
)


class Nothing(BaseModel):
    pass


class Trip:
    """Sends one value across a boundary; each boundary returns the copies that arrived."""

    def __init__(self, model, value):
        self.model = model
        self.value = value
        self.arrived = []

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
        self._commit(App(services=[desk], flows=[saga]), saga)

    def _flow(self, run, desk, model=Nothing, events=()):
        flow = Flow(name="trip", input=model, run=run, services=[desk], events=events)
        return App(services=[desk], flows=[flow]), flow

    def _commit(self, app, saga, data=None):
        return given(app).submitted(saga, {} if data is None else data).expect("COMMITTED")

    def _desk(self, request=Nothing, result=Nothing):
        returned = Nothing() if result is Nothing else self.value
        asks = request
        gives = result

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


def example(seed):
    grammar = Grammar(seed)
    kind = grammar.model(depth=seed % 3)
    return grammar, kind.annotation, kind.make()
