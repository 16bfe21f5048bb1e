"""Deploys that change an app's models while its flows sleep and its commits are in the feed."""

import asyncio
from contextlib import suppress
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4

import pytest
from pydantic import Field, PlainSerializer, create_model

from polling import WAIT_S, until
from raytx import (
    App,
    Call,
    DefiniteError,
    Event,
    Flow,
    NotYet,
    SerializableService,
    Service,
    State,
    StepError,
    connect,
)
from unit.serve.api import caller

POUNDS = PlainSerializer(lambda minor: minor / 100, when_used="json")
TOTAL = (Annotated[int, POUNDS], Field(serialization_alias="totalDue"))
ORDER = {"total": 1_250}


def release(
    version: int = 1, calls: list | None = None, *, is_sold_out: bool = True, **fields: Any
) -> App:
    """An app with one model for everything. With `calls`, its bank only takes note of them."""
    model = create_model("Order", **fields | {"total": fields.get("total", TOTAL)})

    class Stock(SerializableService):
        name = "stock"

        def transact_sell(self, state: State, request: model) -> model:
            state.take("left", int(is_sold_out))
            return request

    class Bank(Service):
        name = "bank"

        async def prepare_charge(self, call: Call, request: model) -> model:
            return request if calls is None else calls.append(call.step) or NotYet("busy")

        async def commit_charge(self, call: Call, request: model, result: model) -> None: ...

        async def rollback_charge(
            self, call: Call, request: model, result: model | None
        ) -> None: ...

    stock = Stock()
    bank = Bank()
    paid = Event("paid", model)

    async def order(tx, request: model) -> model:
        with suppress(StepError):
            await tx.step(stock.transact_sell, request)
        charged = await tx.step(bank.prepare_charge, request)
        await tx.wait(paid)
        return charged

    async def other(tx, request) -> None: ...

    common = {"version": version, "input": model, "services": [stock, bank], "events": [paid]}
    return App(
        [stock, bank], [Flow(name=run.__name__, run=run, **common) for run in (order, other)]
    )


@pytest.fixture
def start(tmp_path):
    return lambda app: connect(tmp_path / "data", app=app, in_process=True)


def finish(client) -> Any:
    handle = client.submit("order", ORDER, key="order")
    handle.waiting().answer(WAIT_S)
    client.signal("paid", ORDER, key="order").answer(WAIT_S)
    assert handle.outcome(WAIT_S).committed
    return handle.outcome()


@pytest.mark.parametrize("is_finished", [False, True])
def test_a_new_field_may_have_a_random_default(start, is_finished) -> None:
    with start(release()) as client:
        first = client.submit("order", ORDER, key="order").waiting().answer(WAIT_S)
        if is_finished:
            finish(client)
    with start(release(reference=(UUID, Field(default_factory=uuid4)))) as client:
        assert finish(client).transaction == first.transaction
        for saga, data in ("order", ORDER | {"reference": uuid4()}), ("other", ORDER):
            with pytest.raises(DefiniteError, match="E_KEY_CONFLICT"):
                client.submit(saga, data, key="order").outcome(WAIT_S)


def test_a_wide_model_may_gain_fields_anywhere(start) -> None:
    with start(release(**{f"f{n}": (int, 0) for n in range(0, 40, 2)})) as client:
        client.submit("order", ORDER, key="order").waiting().answer(WAIT_S)
    with start(release(**{f"f{n}": (int, 0) for n in range(40)})) as client:
        assert finish(client).value["total"] == 1_250


@pytest.mark.usefixtures("prompt_stops")
def test_a_step_that_failed_before_a_charge_runs_again(start) -> None:
    calls: list[str] = []
    with start(release(calls=calls)) as client:
        client.submit("order", ORDER, key="order")
        until(lambda: calls[:1], ["charge"])
    with start(release(note=(str, ""), is_sold_out=False)) as client:
        assert set(finish(client).results) == {"sell", "charge"}


async def shown(client) -> tuple[Any, ...]:
    get = caller(client).get
    (change,) = (await get("/v1/changes")).json()["changes"]
    outcome = (await get("/v1/transactions?key=order")).json()
    assert outcome["results"] == change["results"]
    assert outcome["value"] == change["value"]
    assert change["input"] == change["value"] == change["results"]["charge"]
    return change["input"], change.get("reformatted"), outcome.get("reformatted")


PENCE = PlainSerializer(lambda minor: minor * 100, when_used="json")
CHANGES = {
    "new field": ({"tip": (Decimal, Field(Decimal(0), alias="tipGiven"))}, {"totalDue": 12.5}),
    "new version": ({"version": 2}, {"totalDue": 12.5}),
    "alias": ({"total": (TOTAL[0], Field(serialization_alias="sum"))}, {"sum": 12.5}),
    "serializer": ({"total": (Annotated[int, PENCE], TOTAL[1])}, {"totalDue": 125_000}),
    "plain version": ({"version": 2, "total": int}, ORDER),
    "required field": ({"buyer": str}, ORDER),
}


@pytest.mark.parametrize("change", CHANGES)
async def test_the_json_of_a_commit_stays_or_is_marked(start, change) -> None:
    edits, form = CHANGES[change]
    with start(release()) as client:
        await asyncio.to_thread(finish, client)
        before = await shown(client)
        assert before == ({"totalDue": 12.5}, None, None)
    marked = form, ["input", "results.charge", "value"], ["results.charge", "value"]
    # The second start must still know of the change.
    start(release(**edits)).close()
    with start(release(**edits)) as client:
        assert await shown(client) == (before if form == before[0] else marked)
