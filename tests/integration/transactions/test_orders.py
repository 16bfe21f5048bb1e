"""Orders on a real Ray commit everywhere or nowhere, and the caller learns why."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from integration.shop import POOR, Shop, open_shop, order
from polling import WAIT_S, until
from raytx import DefiniteError, FaultSettings, IndefiniteError, OutcomeKind, Settings
from raytx.actors.shop import place_order
from raytx.admin.audit.auditor import audit
from raytx.admin.data.backup import back_up
from raytx.storage.data_directory import DataDirectory


@pytest.fixture
def slow_shop(tmp_path: Path) -> Iterator[Shop]:
    """A shop that refuses the sixth open order, and ships nothing until `resume_shipping`."""
    stalled = {"shipping": FaultSettings(latency_ms=2 * WAIT_S * 1_000)}
    settings = Settings(open_transactions_max=5, faults=stalled)
    with closing(open_shop(tmp_path / "data", settings, in_process=True)) as opened:
        yield opened


def resume_shipping(shop: Shop) -> None:
    shop.client.set_faults("shipping", None)


def change(before: dict, after: dict) -> dict[str, int]:
    """Return what changed between two audits."""
    names = {
        "committed",
        "aborted",
        "units_sold",
        "captured_minor",
        "refunded_minor",
        "units_reserved",
        "held_minor",
    }
    return {name: after[name] - before[name] for name in names if after[name] != before[name]}


def test_an_order_commits_everywhere(shop: Shop) -> None:
    before = shop.audit()
    handle = shop.client.submit("place_order", order("o-1", quantity=3), key="o-1")
    outcome = handle.outcome(WAIT_S)
    assert outcome.status is OutcomeKind.COMMITTED
    assert set(outcome.results) == {"reserve", "authorize", "ship"}
    assert outcome.results["ship"]["tracking"]
    again = shop.client.lookup(key="o-1").outcome(WAIT_S)
    assert again.transaction == outcome.transaction
    assert again.status == outcome.status
    by_id = shop.client.lookup(transaction=outcome.transaction).outcome(WAIT_S)
    assert by_id.results == outcome.results
    assert change(before, shop.audit()) == {"committed": 1, "units_sold": 3, "captured_minor": 765}


@pytest.mark.parametrize(
    ("changes", "code", "step"),
    [
        ({"quantity": 2_000_000}, "OUT_OF_STOCK", "reserve"),
        ({"sku": "99999"}, "UNKNOWN_SKU", "reserve"),
        ({"account": "nobody"}, "UNKNOWN_ACCOUNT", "authorize"),
        ({"account": POOR, "quantity": 4}, "INSUFFICIENT_FUNDS", "authorize"),
        ({"currency": "EUR"}, "CURRENCY_MISMATCH", "authorize"),
    ],
)
def test_a_refusal_aborts_at_every_service_and_gives_its_reason(
    shop: Shop, changes: dict, code: str, step: str
) -> None:
    before = shop.audit()
    outcome = shop.client.submit("place_order", order(**changes)).outcome(WAIT_S)
    assert outcome.status == OutcomeKind.ABORTED
    assert outcome.code == code
    assert outcome.step == step
    service_of = {"reserve": "inventory", "authorize": "payment"}
    assert outcome.service == service_of[step]
    assert outcome.attempts == 1
    assert outcome.message
    assert change(before, shop.audit()) == {"aborted": 1}


def test_a_return_refunds_and_restocks_part_of_an_order(shop: Shop) -> None:
    before = shop.audit()
    assert shop.client.submit("place_order", order("o-2", quantity=5)).outcome(WAIT_S).committed
    back = {
        "return_id": "r-1",
        "order_id": "o-2",
        "customer": "13047",
        "amount_minor": 510,
        "lines": [{"sku": "85123A", "quantity": 2, "unit_price_minor": 255}],
    }
    assert shop.client.submit("return_items", back).outcome(WAIT_S).committed
    too_much = back | {
        "return_id": "r-2",
        "amount_minor": 1_020,
        "lines": [{"sku": "85123A", "quantity": 4, "unit_price_minor": 255}],
    }
    assert (
        shop.client.submit("return_items", too_much).outcome(WAIT_S).status is OutcomeKind.ABORTED
    )
    assert change(before, shop.audit()) == {
        "committed": 1,
        "units_sold": 5,
        "captured_minor": 1_275,
        "refunded_minor": 510,
    }


def test_backups_during_a_load_pass_the_audit(shop: Shop, tmp_path: Path) -> None:
    copied = threading.Event()

    def load() -> int:
        placed = 0
        while not copied.is_set():
            handles = [shop.client.submit("place_order", order()) for _ in range(50)]
            placed += sum(handle.outcome(WAIT_S).committed for handle in handles)
        return placed

    before = shop.audit()["committed"]
    with ThreadPoolExecutor(1) as pool:
        placing = pool.submit(load)
        try:
            for number in range(5):
                to = tmp_path / str(number)
                back_up(DataDirectory(shop.deployment.data_dir), to, lambda *_: None)
                report = audit(to, shop.deployment.app)
                assert report.ok, report
        finally:
            copied.set()
    # The last backup was made while orders were still being placed
    assert before < report.committed + report.open
    assert shop.audit()["committed"] == before + placing.result()


def test_queries_return_committed_state_without_a_transaction(shop: Shop) -> None:
    def ask(service: str, query: str, **request: str) -> Any:
        return shop.client.query(service, query, request).answer()

    shop.audit()
    stock = ask("inventory", "stock", sku="85123A")
    balance = ask("payment", "balance", account=POOR)
    assert stock["reserved"] == balance["held_minor"] == 0
    outcome = shop.client.submit(
        "place_order", order("o-3", quantity=1, account=POOR), key="o-3"
    ).outcome(WAIT_S)
    assert outcome.committed
    # Wait until the commits and the notification have been applied.
    shop.audit()
    assert ask("inventory", "stock", sku="85123A")["on_hand"] == stock["on_hand"] - 1
    paid = ask("payment", "balance", account=POOR)
    assert paid["available_minor"] == balance["available_minor"] - 255
    assert ask("inventory", "order", order_id="o-3") == {"sold": {"85123A": 1}, "returned": {}}
    shipment = ask("shipping", "shipment", order_id="o-3")
    assert shipment["tracking"] == outcome.results["ship"]["tracking"]
    (message,) = ask("notification", "outbox", order_id="o-3")["messages"]
    assert shipment["tracking"] in message["text"]
    with pytest.raises(DefiniteError, match="UNKNOWN_ACCOUNT"):
        ask("payment", "balance", account="nobody")


def test_a_query_sees_the_holds_of_an_open_order(slow_shop: Shop) -> None:
    handle = slow_shop.client.submit("place_order", order())
    request = {"sku": "85123A"}
    until(lambda: slow_shop.client.query("inventory", "stock", request).answer()["reserved"])
    assert not handle.done()
    resume_shipping(slow_shop)
    assert handle.outcome(WAIT_S).committed


def test_a_deadline_aborts_with_a_timeout_and_releases_the_holds(slow_shop: Shop) -> None:
    outcome = slow_shop.client.submit("place_order", order(), deadline_ms=4_000).outcome(WAIT_S)
    resume_shipping(slow_shop)
    assert slow_shop.audit()["totals"]["units_reserved"] == 0
    assert outcome.status == OutcomeKind.ABORTED
    assert outcome.code == "E_TIMEOUT"
    assert outcome.service == "shipping"


def test_a_cancel_may_arrive_before_its_submit(shop: Shop, occurred) -> None:
    before = shop.audit()
    cancelled = shop.client.cancel(key="early").outcome(WAIT_S)
    assert cancelled.code == "E_CANCELLED"
    assert cancelled.not_found
    outcome = shop.client.submit("place_order", order(), key="early").outcome(WAIT_S)
    assert outcome.transaction == cancelled.transaction
    assert outcome.status == OutcomeKind.ABORTED
    assert change(before, shop.audit()) == {}
    occurred("cancel_before_submit")


def test_a_cancel_after_the_decision_reports_that_decision(shop: Shop) -> None:
    outcome = shop.client.submit("place_order", order(), key="done").outcome(WAIT_S)
    assert shop.client.cancel(key="done").outcome(WAIT_S).status is OutcomeKind.COMMITTED
    assert shop.client.cancel(transaction=outcome.transaction).outcome(WAIT_S).committed


def test_an_unknown_transaction_is_a_definite_error(shop: Shop) -> None:
    for ask in (
        lambda: shop.client.lookup(key="never"),
        lambda: shop.client.cancel(transaction="0" * 32),
    ):
        with pytest.raises(DefiniteError) as caught:
            ask().outcome(WAIT_S)
        assert caught.value.code == "E_UNKNOWN"


def test_one_key_submitted_fifty_times_at_once_runs_once(shop: Shop, occurred) -> None:
    before = shop.audit()
    data = order("fifty")
    with ThreadPoolExecutor(50) as threads:
        handles = list(
            threads.map(lambda _: shop.client.submit("place_order", data, key="fifty"), range(50))
        )
        outcomes = list(threads.map(lambda h: h.outcome(WAIT_S), handles))
    assert len({(o.transaction, o.status) for o in outcomes}) == 1
    assert outcomes[0].committed
    with pytest.raises(DefiniteError) as caught:
        shop.client.submit("place_order", order("fifty", quantity=9), key="fifty").outcome(WAIT_S)
    assert caught.value.code == "E_KEY_CONFLICT"
    assert change(before, shop.audit())["units_sold"] == 2
    occurred("concurrent_submits")


def test_the_same_order_under_a_new_key_is_refused_by_its_services(shop: Shop, occurred) -> None:
    assert shop.client.submit("place_order", order("twice"), key="a").outcome(WAIT_S).committed
    outcome = shop.client.submit("place_order", order("twice"), key="b").outcome(WAIT_S)
    assert outcome.status is OutcomeKind.ABORTED
    assert outcome.code.startswith("DUPLICATE")
    occurred("resubmit_with_new_key")


async def test_handles_are_awaitable(shop: Shop) -> None:
    handles = [shop.client.submit("place_order", order()) for _ in range(20)]
    outcomes = await asyncio.gather(*handles)
    assert all(o.committed for o in outcomes)


def test_a_wait_that_times_out_is_indefinite_and_can_be_repeated(slow_shop: Shop) -> None:
    handle = slow_shop.client.submit("place_order", order())
    with pytest.raises(IndefiniteError) as caught:
        handle.outcome(0.05)
    assert caught.value.code == "E_PENDING"
    resume_shipping(slow_shop)
    assert handle.outcome(WAIT_S).committed


def test_overload_is_refused_with_a_retry_delay(slow_shop: Shop, occurred) -> None:
    # Wait until no transaction is open.
    slow_shop.audit()
    handles = [slow_shop.client.submit("place_order", order()) for _ in range(30)]
    until(lambda: sum(handle.done() for handle in handles) >= 25)
    resume_shipping(slow_shop)
    codes = []
    for handle in handles:
        try:
            codes.append(handle.outcome(WAIT_S).status.value)
        except DefiniteError as error:
            codes.append(error.code)
            assert error.retry_after_ms > 0
    committed = codes.count("COMMITTED")
    assert codes.count("E_OVERLOADED") == 30 - committed
    # At most half of the open transactions may wait for one service. More can get in if they arrive
    # in one message, because they are admitted before any of them waits.
    assert 2 <= committed <= 5
    occurred("overload")


BAD = [
    ({"lines": []}, "lines"),
    ({"lines": [{"sku": "1", "quantity": 0, "unit_price_minor": 1}]}, "quantity"),
    ({"lines": [{"sku": "1", "quantity": -1, "unit_price_minor": 1}]}, "quantity"),
    ({"lines": [{"sku": "1", "quantity": True, "unit_price_minor": 1}]}, "quantity"),
    ({"lines": [{"sku": "1", "quantity": 1.5, "unit_price_minor": 1}]}, "quantity"),
    ({"lines": [{"sku": "1", "quantity": float("nan"), "unit_price_minor": 1}]}, "quantity"),
    (
        {"lines": [{"sku": "1", "quantity": 1, "unit_price_minor": float("inf")}]},
        "unit_price_minor",
    ),
    (
        {
            "lines": [{"sku": "1", "quantity": 1, "unit_price_minor": 1}] * 10_001,
            "amount_minor": 10_001,
        },
        "lines",
    ),
    ({"amount_minor": 511}, "amount"),
    ({"card_token": "4111111111111111"}, "card_token"),
]


@pytest.mark.parametrize(("change", "names"), BAD, ids=[name for _, name in BAD])
def test_bad_input_is_refused_by_the_client(change: dict, names: str) -> None:
    with pytest.raises(DefiniteError) as caught:
        place_order.encode_input(order() | change)
    assert caught.value.code == "E_INVALID_INPUT"
    assert names in caught.value.message


@pytest.mark.parametrize("key", ["", "x" * 10_240, "\ud800"])
def test_bad_keys_are_refused_by_the_client(shop: Shop, key: str, occurred) -> None:
    before = shop.audit()
    with pytest.raises(DefiniteError) as caught:
        shop.client.submit("place_order", order(), key=key)
    assert caught.value.code == "E_INVALID_KEY"
    assert change(before, shop.audit()) == {}
    occurred("invalid_key")
