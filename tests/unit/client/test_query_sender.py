"""A client's queries are bundled, are retried, and finish within their timeout."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

from raytx.client import query_sender
from raytx.client.client import Client
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, OverloadedError
from raytx.wire.messages import QueryReply, QueryRequest
from unit.client.query_sender_fixtures import (
    Payment,
    client,  # noqa: F401 - a fixture
    payment,  # noqa: F401 - a fixture
)


def test_an_answer_is_plain_data(client: Client) -> None:
    handle = client.query("payment", "balance", {"account": "ann"})
    assert handle.answer() == {"of": "balance"}
    assert handle.done()


async def test_a_query_can_be_awaited(client: Client) -> None:
    handles = [client.query("payment", f"q{number}") for number in range(9)]
    answers = await asyncio.gather(*handles)
    assert answers == [{"of": f"q{number}"} for number in range(9)]


def test_pending_queries_are_sent_in_one_bundle(client: Client, payment: Payment) -> None:
    payment.open.clear()
    handles = [client.query("payment", "balance", {"number": number}) for number in range(400)]
    client._connection.queries._loop.call_soon_threadsafe(payment.open.set)
    for handle in handles:
        handle.answer()
    assert sum(map(len, payment.calls)) == 400
    assert len(payment.calls) <= 4


def test_a_query_is_repeated_while_the_service_restarts(client: Client, payment: Payment) -> None:
    payment.failures = 3
    assert client.query("payment", "balance").answer() == {"of": "balance"}
    refusals = [QueryReply(0, code=ErrorCode.NOT_READY, message="recovering")] * 2

    def recovering(query: QueryRequest) -> QueryReply:
        if refusals:
            return msgspec.structs.replace(refusals.pop(), number=query.number)
        return payment.balance(query)

    payment.answer = recovering
    assert client.query("payment", "balance").answer() == {"of": "balance"}
    assert not refusals


def test_an_unanswered_query_times_out_with_the_reason(client: Client, payment: Payment) -> None:
    payment.failures = 1_000_000
    with pytest.raises(IndefiniteError) as caught:
        client.query("payment", "balance", timeout_s=0.2).answer()
    assert caught.value.code == "E_UNREACHABLE"
    assert "service 'payment' has not answered within 0.2 s: payment restarts" in str(caught.value)
    assert not client._connection.queries._waiting
    payment.failures = 0
    assert client.query("payment", "balance").answer() == {"of": "balance"}


def test_queries_raise_the_same_errors_as_other_calls(client: Client, payment: Payment) -> None:
    payment.answer = lambda query: QueryReply(
        query.number, answer=b"", code="UNKNOWN_ACCOUNT", message="no ann"
    )
    with pytest.raises(DefiniteError, match="UNKNOWN_ACCOUNT: no ann"):
        client.query("payment", "balance").answer()
    payment.answer = lambda query: QueryReply(
        query.number, answer=b"", code="E_OVERLOADED", message="full", retry_after_ms=70
    )
    with pytest.raises(OverloadedError) as caught:
        client.query("payment", "balance").answer()
    assert caught.value.retry_after_ms == 70


def test_pending_queries_are_bounded(
    client: Client, payment: Payment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query_sender, "WAITING_MAX", 2)
    payment.open.clear()
    handles = [client.query("payment", "balance") for _ in range(3)]
    with pytest.raises(OverloadedError, match="already has 2 unanswered queries"):
        handles[2].answer()
    client._connection.queries._loop.call_soon_threadsafe(payment.open.set)
    assert [handle.answer() for handle in handles[:2]] == [{"of": "balance"}] * 2


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("pay", "balance"), "service: there is no 'pay' in this app; did you mean payment"),
        ((None, "balance"), "service: there is no 'None' in this app; there are payment, shipping"),
        (("payment", 7), "name: 7 is not"),
        (("payment", "\ud800"), "is not the name of a query"),
        (("payment", "balance", {"account": object()}), "payment.balance: TypeError"),
        (("payment", "balance", {"account": "\ud800"}), "payment.balance: UnicodeEncodeError"),
    ],
)
def test_bad_input_is_refused_at_once(client: Client, arguments: Any, says: str) -> None:
    with pytest.raises(DefiniteError, match="E_INVALID_INPUT") as caught:
        client.query(*arguments)
    assert says in caught.value.message


@pytest.mark.parametrize("timeout_s", [0, -1, "1", None, float("nan"), 1e9, True])
def test_an_invalid_timeout_is_refused_by_name(client: Client, timeout_s: Any) -> None:
    with pytest.raises(DefiniteError, match="E_INVALID_INPUT: timeout_s: must be"):
        client.query("payment", "balance", timeout_s=timeout_s)


def test_a_closed_client_refuses_queries(client: Client, payment: Payment) -> None:
    payment.open.clear()
    handle = client.query("payment", "balance")
    client.close()
    for ask in (handle.answer, lambda: client.query("payment", "balance")):
        with pytest.raises(IndefiniteError, match="this client is closed"):
            ask()
