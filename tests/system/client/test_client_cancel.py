"""A caller can tell a cancel that has ended an order from one that has found none."""

from datetime import timedelta

from pydantic import BaseModel

from polling import WAIT_S
from raytx import App, Flow, Tx
from raytx.client.json_forms import json_outcome


class Order(BaseModel): ...


@Flow.define(services=[])
async def linger(tx: Tx, order: Order) -> None:
    await tx.sleep(timedelta(days=1))


app = App(flows=[linger])


def test_only_an_unknown_key_is_not_found(raytx_connect):
    client = raytx_connect(app)
    client.submit(linger, Order(), key="open").waiting().answer()
    keys = "open", "open", "unknown", "unknown"
    outcomes = [client.cancel(key=key).outcome(WAIT_S) for key in keys]
    assert {outcome.code for outcome in outcomes} == {"E_CANCELLED"}
    assert [outcome.not_found for outcome in outcomes] == [False, False, True, True]
    documents = [json_outcome(app, "", outcome, None) for outcome in outcomes]
    assert [document.get("not_found") for document in documents] == [None, None, True, True]
