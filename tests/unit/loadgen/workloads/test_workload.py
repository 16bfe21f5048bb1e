from __future__ import annotations

from decimal import Decimal

import pytest

from raytx.actors.shop import app
from raytx.errors import DefiniteError
from raytx.loadgen.workloads.baskets import Basket, Baskets, Line
from raytx.loadgen.workloads.online_retail_csv import Return
from raytx.loadgen.workloads.workload import (
    OPEN_BOOKS,
    PLACE_ORDER,
    RETURN_ITEMS,
    Answer,
    OrderFeed,
    SeedDataFeed,
    ShopWorkload,
    new_run,
)

MUG = Line("22423", 4, 1_275)
TRAY = Line("23407", 2, 995)


def baskets(orders: int = 3) -> Baskets:
    return [
        Basket(str(536_365 + number), str(17_850 + number), "France", [MUG, TRAY, MUG])
        for number in range(orders)
    ]


def workload(orders: int = 3, *, of: int = 3, **options) -> ShopWorkload:
    return ShopWorkload(baskets(of), orders=orders, run="run", **options)


def drain(feed: OrderFeed, answer: Answer = Answer.COMMITTED) -> list[str]:
    keys = []
    while (work := feed.take()) is not None:
        keys.append(work.key)
        feed.settle(work.number, answer, "")
    return keys


def test_each_run_has_a_unique_token_without_digits():
    assert new_run() != new_run()
    assert new_run().isalpha()


def test_every_input_fits_the_sagas():
    load = workload(5, returns=[Return("C1", after=1, order=0, lines=(TRAY,))])
    for number in range(load.orders + load.returns):
        work = load.work(number)
        app.flow_named(work.flow).encode_input(work.input)
    for books in load.seed_inputs():
        app.flow_named(OPEN_BOOKS).encode_input(books)


def test_the_amount_is_the_sum_of_the_lines():
    work = workload().work(1)
    assert work.flow == PLACE_ORDER
    assert work.key == "run-536366-0"
    assert work.input["order_id"] == "run-536366-0"
    assert work.input["amount_minor"] == 8 * 1_275 + 2 * 995
    assert len(work.input["lines"]) == 3


def test_a_longer_run_repeats_orders_with_new_ids_and_needs_more_stock():
    load = workload(7)
    keys = [load.work(number).key for number in range(7)]
    assert len(set(keys)) == 7
    assert keys[3] == "run-536365-1"
    assert load.demand.lines == 21
    assert load.demand.units_by_sku == {"22423": 56, "23407": 14}
    assert load.demand.minor_by_customer["17850"] == 3 * (8 * 1_275 + 2 * 995)
    assert load.demand.amount_minor == sum(
        load.work(number).input["amount_minor"] for number in range(7)
    )


def test_a_shorter_run_uses_only_the_first_orders():
    load = workload(
        2,
        returns=[
            Return("C1", after=1, order=0, lines=(TRAY,)),
            Return("C2", after=3, order=0, lines=(TRAY,)),
        ],
    )
    assert load.demand.lines == 6
    assert load.returns == 1


def test_opening_books_cover_the_orders():
    stock, accounts = workload().seed_inputs()
    assert stock["stock"] == [{"sku": "22423", "quantity": 24}, {"sku": "23407", "quantity": 6}]
    assert (
        sum(line["amount_minor"] for line in accounts["accounts"]) == workload().demand.amount_minor
    )


def test_a_stock_share_is_rounded_but_never_to_zero():
    load = workload(1, stock_share=Decimal("0.2"))
    assert load.seed_inputs()[0]["stock"] == [
        {"sku": "22423", "quantity": 2},
        {"sku": "23407", "quantity": 1},
    ]


def test_large_sums_are_split_into_lines_that_fit():
    made = [
        Basket(str(number), "1", "France", [Line("22423", 10_000_000, 1_000_000)])
        for number in range(150)
    ]
    load = ShopWorkload(made, orders=150, run="run")
    stock, accounts = load.seed_inputs()
    assert [line["quantity"] for line in stock["stock"]] == [1_000_000_000, 500_000_000]
    assert sum(line["amount_minor"] for line in accounts["accounts"]) == load.demand.amount_minor
    for books in (stock, accounts):
        app.flow_named(OPEN_BOOKS).encode_input(books)


def test_a_workload_without_orders_is_refused():
    with pytest.raises(DefiniteError, match="no order"):
        ShopWorkload([], orders=1, run="run")


def test_a_return_is_placed_at_its_position_once_its_order_has_committed():
    load = workload(
        6,
        returns=[
            Return("C1", after=1, order=0, lines=(TRAY,)),
            Return("C2", after=3, order=2, lines=(MUG,)),
        ],
    )
    assert drain(OrderFeed(load)) == [
        "run-536365-0",
        "run-C1-536365-0",
        "run-536366-0",
        "run-536367-0",
        "run-C2-536367-0",
        "run-536365-1",
        "run-C1-536365-1",
        "run-536366-1",
        "run-536367-1",
        "run-C2-536367-1",
    ]


def test_a_return_waits_for_the_outcome_of_its_order():
    load = workload(3, returns=[Return("C1", after=1, order=0, lines=(TRAY,))])
    feed = OrderFeed(load)
    assert [feed.take().key for _ in range(3)] == ["run-536365-0", "run-536366-0", "run-536367-0"]
    assert feed.take() is None
    feed.settle(0, Answer.COMMITTED, "")
    work = feed.take()
    assert work.flow == RETURN_ITEMS
    assert work.number == 3
    assert work.input["order_id"] == "run-536365-0"


@pytest.mark.parametrize("answer", [Answer.ABORTED, Answer.REJECTED, Answer.UNKNOWN])
def test_a_return_of_an_order_that_did_not_commit_is_skipped(answer):
    load = workload(
        3,
        returns=[
            Return("C1", after=1, order=0, lines=(TRAY,)),
            Return("C2", after=3, order=0, lines=(TRAY,)),
        ],
    )
    feed = OrderFeed(load)
    drain(feed, answer)
    assert feed.skipped == 2


def test_a_feeds_memory_grows_with_placed_orders_rather_than_planned_orders():
    feed = OrderFeed(workload(10**15, returns=[Return("C1", after=1, order=0, lines=(TRAY,))]))
    for _ in range(10):
        work = feed.take()
        feed.settle(work.number, Answer.COMMITTED, "")
    assert len(feed.outcomes) == 7, "three were returns"


def test_an_aborted_opening_transaction_is_retried_under_a_new_key():
    feed = SeedDataFeed("run", [{"stock": [], "accounts": []}])
    first = feed.take()
    feed.settle(first.number, Answer.ABORTED, "SIMULATED_DECLINE")
    second = feed.take()
    assert first.key == "run-books-0-0"
    assert second.key == "run-books-0-1"
    feed.settle(second.number, Answer.COMMITTED, "")
    assert feed.take() is None


def test_a_refused_opening_transaction_ends_the_run():
    feed = SeedDataFeed("run", [{"stock": [], "accounts": []}])
    with pytest.raises(DefiniteError) as caught:
        feed.settle(feed.take().number, Answer.REJECTED, "E_UNKNOWN_SAGA")
    assert caught.value.code == "E_UNKNOWN_SAGA"
