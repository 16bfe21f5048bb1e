"""`Client.snapshot` in a simulated cluster."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raytx import DefiniteError, IndefiniteError, Refused
from raytx.actors.runtime.queries import query_server, views
from unit.client.market import Account, Change, Market, Order, open_market, place_order, transfer

BOTH = {"n": ("north", "balance", Account()), "s": ("south", "balance")}


@pytest.fixture
def market() -> Iterator[Market]:
    with open_market() as found:
        yield found


def test_a_transfer_is_seen_completely_or_not_at_all(market: Market) -> None:
    handles = []
    for _ in range(60):
        market.client.submit(transfer, Change())
        handles.append(market.client.snapshot(BOTH))
        market.run(1)
    found = sorted(map(market.wait, handles), key=lambda one: one.position)
    assert {one["n"]["balance"] + one["s"]["balance"] for one in found} == {0}
    balances = [one["s"]["balance"] for one in found]
    assert balances == sorted(balances)
    assert len(set(balances)) > 3


def test_a_snapshot_shows_every_reported_commit_and_no_holds(market: Market) -> None:
    market.wait(market.client.submit(place_order, Order(amount=100)).waiting())
    market.wait(market.client.submit(transfer, Change(amount=5)))
    assert market.wait(market.client.snapshot(BOTH)) == {"n": {"balance": -5}, "s": {"balance": 5}}


def test_a_refused_query_is_returned_as_an_answer(market: Market) -> None:
    queries = BOTH | {"hidden": ("north", "balance", {"account": "secret"})}
    found = market.wait(market.client.snapshot(queries))
    assert list(found) == ["n", "s", "hidden"]
    assert found["hidden"] == Refused("PRIVATE", "nobody may see it")


@pytest.mark.parametrize("role", ["log", "south"])
def test_a_snapshot_waits_for_a_restart(market: Market, role: str) -> None:
    market.wait(market.client.submit(transfer, Change()))
    handle = market.client.snapshot(BOTH)
    market.cluster.crash(market.cluster.roles[role])
    assert market.wait(handle)["s"] == {"balance": 1}


def test_all_parts_of_a_snapshot_see_the_same_state(market: Market, monkeypatch) -> None:
    monkeypatch.setattr(query_server, "PART_QUERIES_MAX", 1)
    monkeypatch.setattr(views, "UNDO_MS", 20)
    queries = {str(n): ("south", "balance") for n in range(100)}
    handle = market.client.snapshot(queries)
    for _ in range(10):
        market.wait(market.client.submit(transfer, Change()))
    assert not handle.done()
    found = market.wait(handle)
    assert list(found) == list(queries)
    assert len({one["balance"] for one in found.values()}) == 1


def test_a_snapshot_that_times_out_advises_fewer_queries(market: Market, monkeypatch) -> None:
    monkeypatch.setattr(query_server, "PART_QUERIES_MAX", 1)
    queries = {str(n): ("south", "balance") for n in range(200)}
    with pytest.raises(DefiniteError, match=r"E_TOO_LARGE.* of 200 were answered within 0.2 s"):
        market.wait(market.client.snapshot(queries, timeout_s=0.2))


def test_a_timeout_names_the_service_that_did_not_answer(market: Market) -> None:
    market.cut = {("service-south", "query")}
    with pytest.raises(IndefiniteError, match="no snapshot within 2 s: service-south is cut off"):
        market.wait(market.client.snapshot(BOTH, timeout_s=2))


@pytest.mark.parametrize(
    ("queries", "message"),
    [
        ({}, "queries: must be a dict of 1 to"),
        ([("north", "balance")], "queries: must be a dict"),
        ({"a": "no"}, "queries: 'a' must be a label that maps to"),
        ({"a": ("north",)}, "queries: 'a' must be a label that maps to"),
        ({"a": ("west", "balance")}, "west"),
        ({"a": ("north", "total")}, "query 'a': service 'north' has no query 'total'"),
        ({"a": ("north", "balance", {"account": 1})}, "query 'a': balance: account: "),
    ],
)
def test_an_invalid_query_is_named_in_the_error(market: Market, queries: Any, message: str) -> None:
    with pytest.raises(DefiniteError, match=f"E_INVALID_INPUT: .*{message}"):
        market.wait(market.client.snapshot(queries))
