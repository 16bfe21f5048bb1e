"""The HTTP API takes `flow` wherever it takes `saga`."""

import pytest
from starlette.requests import Request

from integration.shop import order
from raytx.serve.requests import search_of
from unit.serve.api import ORDERS, caller


async def test_a_submit_gets_the_same_answer_under_both_paths(client):
    answers = []
    for path in (ORDERS, ORDERS.replace("/sagas/", "/flows/")):
        headers = {"Idempotency-Key": "order-1"}
        answer = await caller(client).post(path, json=order("order-1"), headers=headers)
        answers.append((answer.status_code, answer.json()))
    assert answers[0] == answers[1]
    assert answers[0][0] == 201
    assert client.asked[0] == client.asked[1]


@pytest.mark.parametrize("text", [b"flow=pay", b"saga=pay", b"flow=pay&saga="])
def test_a_search_takes_either_word(text):
    query = search_of(Request({"type": "http", "query_string": text}))
    assert query.saga == "pay"


async def test_a_search_with_both_words_is_refused(client):
    answer = await caller(client).get("/v1/transactions/search?flow=pay&saga=pay")
    assert answer.status_code == 400
    assert "give the flow once" in answer.text
