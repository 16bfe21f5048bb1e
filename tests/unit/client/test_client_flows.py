"""Handles follow a transaction, and events reach flows; the cluster is simulated."""

from __future__ import annotations

import gc
import pickle
import weakref
from collections.abc import Iterator
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest

from raytx import DefiniteError, IndefiniteError, MissingResultsError
from unit.client.market import (
    DAY_MS,
    NO,
    YES,
    Change,
    Market,
    Order,
    Placed,
    approval,
    open_market,
    place_order,
    transfer,
)


@pytest.fixture
def market() -> Iterator[Market]:
    with open_market(waiting_max=8) as found:
        yield found


def asleep(market: Market, key: str = "k", **order: int) -> Any:
    handle = market.client.submit(place_order, Order(**order), key=key)
    assert market.wait(handle.waiting()) is not None
    return handle


def test_a_flow_is_accepted_then_sleeps_and_commits_after_its_approval(market: Market) -> None:
    handle = market.client.submit(place_order, Order(), key="k", deadline_ms=timedelta(minutes=1))
    transaction = market.wait(handle.accepted())
    assert handle.transaction == transaction

    wait = market.wait(handle.waiting())
    assert wait.transaction == transaction
    assert wait.event == "approval"
    assert wait.item == ""
    assert wait.until - wait.since == timedelta(days=30)
    assert wait.results == {"pay": {"pay_at": "https://pay.example/ann", "card_token": "tok_1"}}
    assert "tok_1" not in repr(wait)

    verdict = {"isApproved": True, "fee": "1.50"}
    assert market.wait(market.client.signal(approval, verdict, key="k")) == transaction
    outcome = market.wait(handle)
    assert outcome.key == "k"
    assert outcome.applied is True
    assert outcome.value == Placed(total_fee=Decimal("1.50"))
    assert pickle.loads(pickle.dumps(outcome)).value == outcome.value
    assert handle.waiting().answer(0) is None
    assert market.sent["submits"] == 1
    assert market.wait(market.client.lookup(key="k")).value == {"total_fee": "1.50"}


def test_waiting_reports_the_current_wait(market: Market) -> None:
    handle = asleep(market, reviews=2)
    market.wait(market.client.signal("approval", YES, transaction=handle.transaction))
    assert market.wait(handle.waiting()).item == "1"
    market.wait(market.client.signal(approval, NO, key="k", item="1"))
    assert market.wait(handle.waiting()) is None
    with pytest.raises(MissingResultsError, match=r"did not commit \(REJECTED\)"):
        _ = handle.outcome(0).value


def test_a_saga_is_accepted_before_its_outcome(market: Market) -> None:
    market.cluster.crash(market.cluster.roles["south"])
    handle = market.client.submit(transfer, Change())
    transaction = market.wait(handle.accepted())
    waiting = handle.waiting()
    assert not handle.done()
    assert market.wait(waiting) is None
    assert handle.outcome(0).transaction == transaction
    assert handle.outcome(0).value is None


@pytest.mark.parametrize("method", ["accepted", "waiting", "applied"])
def test_every_handle_method_raises_if_the_submit_was_refused(market: Market, method: str) -> None:
    asleep(market)
    handle = market.client.submit(place_order, Order(amount=2), key="k")
    for _ in ("before the refusal", "after it"):
        with pytest.raises(DefiniteError, match="E_KEY_CONFLICT"):
            market.wait(getattr(handle, method)())
    assert handle.transaction is None


def test_accepted_blocks_while_its_submit_waits_for_capacity(market: Market) -> None:
    market.cut = {(f"shard-{index}", "exchange") for index in range(market.cluster.shards)}
    for _ in range(8):
        market.client.submit(transfer, Change())
    patient = market.client.submit(transfer, Change(), wait_ms=timedelta(hours=1)).accepted()
    brief = market.client.submit(transfer, Change(), wait_ms=timedelta(seconds=1)).accepted()
    with pytest.raises(DefiniteError, match="E_OVERLOADED"):
        market.wait(brief)
    market.cut = set()
    assert market.wait(market.client.lookup(transaction=market.wait(patient))).committed


def test_applied_waits_for_a_service_that_misses_the_commit(market: Market) -> None:
    cluster = market.cluster
    handle = asleep(market)
    links = {(f"shard-{index}", "north") for index in range(cluster.shards)}
    cluster.faulty = True
    cluster.cuts |= links | {link[::-1] for link in links}
    market.client.signal(approval, YES, key="k")
    assert not market.wait(handle).applied
    assert "applied=False" in repr(handle.outcome(0))
    applied = handle.applied()
    with pytest.raises(IndefiniteError, match="E_PENDING"):
        market.wait(applied, 3_000)
    cluster.cuts.clear()
    outcome = market.wait(applied, 120_000)
    assert (outcome.applied, outcome.key, type(outcome.value)) == (True, "k", Placed)


def test_idle_handles_of_sleeping_flows_cause_no_requests(market: Market) -> None:
    handles = [asleep(market, f"k{number}") for number in range(20)]
    market.run(1_000)
    before = market.sent.copy()
    market.run(20_000)
    assert market.sent == before
    assert market.connection.waiting == 0
    assert market.connection.follower.polls == {}

    # The connection does not even keep a reference to idle handles.
    handles[0]._cancel = marker = lambda _: None
    gone = weakref.ref(marker)
    del marker, handles[0]
    gc.collect()
    assert gone() is None


def test_a_handle_polls_only_while_somebody_waits(market: Market) -> None:
    handle = asleep(market)
    assert not handle.done()
    market.run(10_000)
    assert market.sent["lookups"] == 1
    with pytest.raises(IndefiniteError, match="E_PENDING"):
        handle.outcome(0)
    market.run(10_000)
    assert market.sent["lookups"] == 2

    # Polls follow after 0.25, 0.5, 1, 2 and 4 s, and then every 5 s. Two handles share the lookups.
    told: list[Any] = []
    handle.add_done_callback(told.append)
    market.client.lookup(key="k").add_done_callback(told.append)
    market.run(30_000)
    assert market.sent["lookups"] == 2 + 1 + 1 + 5 + 4

    market.client.signal(approval, YES, key="k")
    market.run(240)
    assert [one.outcome(0).committed for one in told] == [True, True]


def test_an_abandoned_handle_stops_polling(market: Market) -> None:
    handle = asleep(market)
    handle.add_done_callback(print)
    market.run(100)
    market.client.abandon(handle)
    market.run(10_000)
    assert market.sent["lookups"] == 1


def test_closing_fails_the_handles_of_sleepers(market: Market) -> None:
    idle = asleep(market, "idle")
    watched = asleep(market, "watched")
    told = []
    watched.add_done_callback(told.append)
    market.connection.fail("this client is closed")
    assert told == [watched]
    for ask in (idle.outcome, watched.outcome, idle.waiting().answer):
        with pytest.raises(IndefiniteError, match="E_UNREACHABLE"):
            ask()


def test_a_sleeper_can_be_cancelled(market: Market) -> None:
    handle = asleep(market)
    assert market.wait(handle.cancel()).code == market.wait(handle).code == "E_CANCELLED"


def test_a_handle_survives_weeks_of_sleep_and_several_crashes(market: Market) -> None:
    handle = asleep(market)
    handle.add_done_callback(lambda _: None)
    market.cluster.jumped_ms += 21 * DAY_MS
    for role in ("log", "shard-0"):
        market.cluster.crash(market.cluster.roles[role])
    market.client.signal(approval, YES, key="k")
    assert market.wait(handle).committed

    # Look up the outcome as a webhook does. The flow began before the retention period, but ended
    # within it.
    market.run(30_000)
    later = market.wait(market.client.lookup(transaction=handle.transaction))
    assert (later.results, later.results_missing) == (handle.outcome(0).results, False)
    assert list(later.results) == ["pay"]
    assert later.value == {"total_fee": "0"}


def test_each_bad_event_has_its_own_error(market: Market) -> None:
    def code(event: Any = "approval", body: Any = YES, **more: Any) -> str:
        with pytest.raises(DefiniteError) as caught:
            market.wait(market.client.signal(event, body, **{"key": "k"} | more))
        return f"{caught.value.code} {caught.value.message}"

    assert code().startswith("E_UNKNOWN no key")
    handle = asleep(market)
    market.wait(market.client.submit(transfer, Change(), key="saga"))
    for event in (approval, "approval"):
        assert code(event, {"isApproved": "maybe"}).startswith(
            "E_INVALID_INPUT event approval: isApproved: "
        )
    assert code(body={"isApproved": "x" * 70_000}).startswith("E_TOO_LARGE")
    assert code(body=object()).startswith("E_INVALID_INPUT")
    assert code(item="a\nb").startswith("E_INVALID_INPUT item")
    assert code(wait_ms=-1).startswith("E_INVALID_INPUT wait_ms")
    assert code(transaction="0" * 32).startswith("E_INVALID_INPUT give either")
    for unknown in (code("refund"), code("No Name"), code(7), code(key="saga")):
        assert unknown.startswith("E_UNKNOWN_EVENT")

    market.wait(market.client.signal(approval, YES, key="k"))
    assert code(body=NO).startswith("E_EVENT_CONFLICT")
    assert market.wait(handle).committed
    assert code(item="other").startswith("E_TOO_LATE")
    assert market.wait(market.client.signal("approval", {"isApproved": True}, key="k"))


def test_an_early_event_waits_for_its_transaction(market: Market) -> None:
    early = market.client.signal(approval, YES, key="k", wait_ms=timedelta(minutes=1))
    with pytest.raises(DefiniteError, match="E_UNKNOWN:"):
        market.wait(market.client.signal(approval, YES, key="k", wait_ms=500))
    handle = market.client.submit(place_order, Order(), key="k")
    assert market.wait(early) == market.wait(handle).transaction


def test_a_refusal_is_indefinite_while_another_copy_of_the_event_may_arrive(market: Market) -> None:
    market.cut = {(f"shard-{index}", "exchange") for index in range(market.cluster.shards)}
    answer = market.client.signal(approval, YES, key="k")
    market.run(100)
    market.cut = set()
    with pytest.raises(IndefiniteError, match="may still be accepted"):
        market.wait(answer)
