"""Queries that are given as handlers answer with their models."""

from __future__ import annotations

from decimal import Decimal

import pytest
from pydantic import BaseModel, Field, SecretStr

from raytx import DefiniteError, Refused, Service, State
from unit.client.market import (
    Access,
    Account,
    Balance,
    Change,
    North,
    north,
    open_market,
    south,
    transfer,
)


@pytest.fixture
def market():
    with open_market() as found:
        yield found


def ask(market, *query, **more):
    handle = market.client.query(*query, **more)
    market.run(100)
    assert handle.done()
    return handle.answer()


def test_a_handler_answers_with_its_model_and_a_name_with_plain_data(market) -> None:
    market.wait(market.client.submit(transfer, Change(account="ann", amount=3)))
    assert ask(market, south.query_balance, Account()) == Balance(balance=3)
    assert ask(market, south.query_balance, request={"account": "bob"}) == Balance(balance=0)
    assert ask(market, north.query_access) == Access(access_code=SecretStr("1234"))
    assert ask(market, "south", "balance") == {"balance": 3}
    with pytest.raises(DefiniteError, match="PRIVATE"):
        ask(market, south.query_balance, Account(account="secret"))


def test_a_snapshot_mixes_handlers_and_names(market) -> None:
    queries = {
        "typed": (north.query_balance, Account()),
        "bare": south.query_balance,
        "plain": ("south", "balance"),
        "refused": (north.query_balance, {"account": "secret"}),
    }
    assert market.wait(market.client.snapshot(queries)) == {
        "typed": Balance(balance=0),
        "bare": Balance(balance=0),
        "plain": {"balance": 0},
        "refused": Refused("PRIVATE", "nobody may see it"),
    }


@pytest.mark.parametrize(
    ("query", "problem"),
    [
        ((North.query_balance,), "handler: must be a query of a service instance"),
        ((north.prepare_add, Change()), "got Wallet.prepare_add"),
        ((north.query_balance, "balance", {}), r"north.query_balance takes a \w+ or a dict"),
        ((north.query_balance, "ann"), r"a dict such as \{.*\}, not a str"),
        (("north",), "name: None is not the name of a query"),
    ],
)
def test_anything_but_a_query_is_refused_before_it_is_sent(market, query, problem) -> None:
    with pytest.raises(DefiniteError, match=problem):
        market.client.query(*query)


def test_an_answer_of_other_code_names_the_field_that_does_not_fit(market) -> None:
    class Edited(North):
        def query_balance(self, state: State, request: Account) -> Access: ...

    with pytest.raises(DefiniteError, match=r"does not fit this program's Access .access_code"):
        ask(market, Edited().query_balance)


class Card(BaseModel):
    amount: Decimal


class Cash(BaseModel):
    amount: Decimal


class Statement(BaseModel):
    paid: list[Card | Cash] = Field(alias="payments")
    tags: frozenset[str] | None = None


class Statements(Service):
    name = "north"

    def perform_nothing(self, state: State, request: Account) -> Account: ...

    def query_statement(self, state: State, request: Account) -> Statement:
        return Statement(payments=[Cash(amount="1.10"), Card(amount=2)], tags={"a"})


def test_unions_aliases_and_sets_arrive_unchanged(market, monkeypatch) -> None:
    monkeypatch.setattr(North, "query_statement", Statements.query_statement, raising=False)
    service = Statements()
    assert ask(market, service.query_statement) == service.query_statement({}, Account())
