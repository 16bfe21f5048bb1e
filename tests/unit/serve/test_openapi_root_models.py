"""The routes accept and return the bodies that the OpenAPI document describes."""

import asyncio
from typing import Annotated

import pytest
from jsonschema import Draft202012Validator
from pydantic import Base64Bytes, BaseModel, ConfigDict, Field, RootModel

from raytx import App, Event, Flow, Service, State, Tx
from raytx.serve.openapi import _model_schemas
from raytx.values.boxes import model_for
from unit.client import market
from unit.serve.api import caller
from unit.values.type_grammar import CENTS


class Scans(RootModel[list[str] | None]):
    pass


class Hex(BaseModel):
    model_config = ConfigDict(ser_json_bytes="hex")
    content: bytes


class Label(BaseModel):
    tracking_number: Annotated[str, Field(serialization_alias="trackingNumber")]
    pages: list[bytes]
    signature: Base64Bytes
    seal: Hex
    price: CENTS


class Order(BaseModel):
    pass


class Post(Service):
    name = "post"

    def perform_ship(self, state: State, request: Order) -> Order: ...

    def query_label(self, state: State, request: Scans) -> Label:
        return Label(
            tracking_number=" ".join(request.root or ["none"]),
            pages=[b"\xff\xfe"],
            signature=b"dGVzdA==",
            seal=Hex(content=b"\xff"),
            price=12.5,
        )


async def run(tx: Tx, _: Order) -> Scans:
    return await tx.wait(SCANS, item="ann+é @shop")


SCANS = Event("scans", Scans)
POST = Post()
APP = App([POST], [Flow(name="ship", input=Order, run=run, services=[POST], events=[SCANS])])
LABEL = "/v1/services/post/queries/label"
SIGNAL = "/v1/transactions/events/scans?key=k&item="
JSON = {"Content-Type": "application/json"}


@pytest.fixture
async def http(monkeypatch):
    async def pass_time() -> None:
        while True:
            found.run(5)
            await asyncio.sleep(0)

    monkeypatch.setattr(market, "app", APP)
    with market.open_market() as found:
        clock = asyncio.create_task(pass_time())
        async with caller(found.client) as client:
            yield client
        clock.cancel()


@pytest.mark.parametrize(("body", "number"), [('["a", "b"]', "a b"), ("null", "none")])
async def test_a_query_accepts_a_root_model_and_its_answer_matches_the_openapi_document(
    http, body, number
):
    answer = (await http.post(LABEL, content=body, headers=JSON)).json()
    assert answer == {
        "trackingNumber": number,
        "pages": ["//4="],
        "signature": "dGVzdA==",
        "seal": {"content": "ff"},
        "price": 12.5,
    }
    document = (await http.get("/openapi.json")).json()
    content = document["paths"][LABEL]["post"]["responses"]["200"]["content"]["application/json"]
    Draft202012Validator(content["schema"] | {"components": document["components"]}).validate(
        answer
    )


async def test_an_event_accepts_a_root_model_but_not_an_ambiguously_encoded_item(http):
    await http.post("/v1/flows/ship/transactions", json={}, headers={"Idempotency-Key": "k"})
    for item in ("ann+%C3%A9%20@shop", "ann%2B%E9%20@shop", "100%"):
        refused = await http.post(SIGNAL + item, json=["a"])
        assert refused.status_code == 400
        assert refused.json()["field"] == "item"
    assert (await http.post(f"{SIGNAL}ann%2B%C3%A9%20@shop", json=["a"])).status_code == 202
    assert (await http.get("/v1/transactions?key=k&wait=10")).json()["value"] == ["a"]


def test_a_plain_type_is_described_in_place_and_adds_no_component():
    schemas, components = _model_schemas([model_for(str)], [model_for(list[Order])])
    assert [one.get("type") for one in schemas.values()] == ["string", "array"]
    assert list(components) == ["Order"]
