"""The HTTP API and the commands run an app's validators in the app's own context."""

from __future__ import annotations

import io
from contextvars import ContextVar

import pytest
from pydantic import BaseModel, model_validator

from raytx import App, DefiniteError, Saga
from raytx.cli.submit import read_submissions
from raytx.client.json_forms import _read_exactly
from raytx.serve.openapi import openapi_document
from raytx.values.json_documents import read_document
from unit.serve import till
from unit.serve.api import caller

LEAKED = ContextVar("leaked", default=False)
# The first body is validated to keep its exact digits, and the second to find the invalid field.
BODIES = ['{"amount": 1.234567890123456789, "count": "x"}', '{"amount": 1, "count": "x"}']


class Leaky(BaseModel):
    amount: float
    count: int = 1

    @model_validator(mode="before")
    @classmethod
    def leak(cls, data):
        LEAKED.set(True)
        return data


SAGA = Saga(
    name="pay", input=Leaky, steps=till.saga("pay", "pay").steps, example=lambda _: {"amount": 1}
)
APP = App(services=[till.Till()], flows=[SAGA])


@pytest.fixture(autouse=True)
def _unset():
    token = LEAKED.set(False)
    yield
    LEAKED.reset(token)


@pytest.mark.parametrize("body", BODIES)
async def test_a_request_is_validated_in_the_apps_context(body, monkeypatch):
    monkeypatch.setattr(till, "APP", APP)
    headers = {"Idempotency-Key": "k", "Content-Type": "application/json"}
    answer = await caller(till.Client()).post(
        "/v1/flows/pay/transactions", content=body, headers=headers
    )
    assert (answer.json()["field"], LEAKED.get()) == ("count", False)


@pytest.mark.parametrize("body", BODIES)
def test_a_submitted_file_is_validated_in_the_apps_context(body):
    with pytest.raises(DefiniteError, match="count"):
        list(read_submissions(io.BytesIO(body.encode()), APP))
    assert not LEAKED.get()


def test_a_query_is_validated_in_the_apps_context():
    request = read_document(b'{"amount": 1.234567890123456789}')
    assert _read_exactly("quote", Leaky, request).count == 1
    assert not LEAKED.get()


def test_the_openapi_example_is_built_in_the_apps_context():
    operation = openapi_document({"pay": SAGA})["paths"]["/v1/flows/pay/transactions"]["post"]
    assert operation["requestBody"]["content"]["application/json"]["example"]["amount"] == 1
    assert not LEAKED.get()
