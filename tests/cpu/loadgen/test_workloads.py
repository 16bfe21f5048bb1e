"""The uniform, hot and custom workloads, and each process's share of them."""

from __future__ import annotations

import sys
from collections import Counter
from dataclasses import replace
from decimal import Decimal
from math import inf, nan
from pathlib import Path

import pytest

from raytx.errors import DefiniteError
from raytx.loadgen.clients.arrivals import Arrivals, read_arrivals
from raytx.loadgen.load_plan import LoadPlan, app_for, prepare
from raytx.loadgen.workloads.custom_flow import NEXT_SAMPLE, AppOpeningFeed, Samples, take_samples
from raytx.loadgen.workloads.retail import SKUS, LineRange, OrderProfile, make_baskets
from raytx.loadgen.workloads.workload import Answer
from two_banks import app as bank
from unit.actors.shop.shop_in_process import Shop

SHOP = "raytx.actors.shop:app"


def plan(**values):
    return LoadPlan(**{"data": Path("no-data"), "app": SHOP, **values})


def works(source, number):
    feed = source.feed()
    return [feed.take() for _ in range(number)]


def test_a_custom_saga_uses_its_example_after_the_apps_opening_transactions():
    found = prepare(plan(app="two_banks:app", workload="two_banks:transfer", orders=5)).workload
    placed = works(found, 6)
    assert placed[5] is None
    assert [work.input["transfer_id"] for work in placed[:5]] == [f"transfer-{n}" for n in range(5)]
    assert {work.flow for work in placed[:5]} == {"transfer"} == found.orders_are
    assert found.feed().work(2).key == f"{found.run}-2"
    feed = found.opening()
    assert isinstance(feed, AppOpeningFeed)
    opening = feed.take()
    # Opening transactions run one at a time.
    assert feed.take() is None
    # The key is the same in every run.
    assert opening.key == found.opening().take().key
    feed.settle(opening.number, Answer.COMMITTED, "")
    assert feed.take() is None


@pytest.mark.parametrize("workload", ["retail", "hot"])
def test_in_an_open_loop_the_stock_share_is_based_on_the_actual_arrivals(workload, tmp_path):
    path = tmp_path / "arrivals.csv"
    path.write_text("second,count\n" + "".join(f"{second},1\n" for second in range(100)))
    for arrivals in (
        Arrivals(40.0, 5.0, 3),
        Arrivals(40.0, 5.0, 3).share(1, 2),
        read_arrivals(path),
        Arrivals(0.1, 1.0),
    ):
        arriving = max(1, len(list(arrivals.offsets())))
        found = prepare(
            plan(workload=workload, arrivals=arrivals, stock_share=Decimal("0.9"))
        ).workload
        assert found.orders == arriving < arrivals.expected


def test_an_opening_that_does_not_commit_ends_the_run():
    feed = AppOpeningFeed(bank.opening_inputs())
    with pytest.raises(DefiniteError, match="did not commit") as caught:
        feed.settle(feed.take().number, Answer.ABORTED, "UNKNOWN_ACCOUNT")
    assert caught.value.code == "UNKNOWN_ACCOUNT"


@pytest.mark.parametrize(
    ("workload", "app", "found"),
    [
        ("retail", None, SHOP),
        ("hot", None, SHOP),
        ("append", None, "raytx.checkers.list_append:app"),
        ("append", "x:y", "x:y"),
        ("raytx.actors.shop:place_order", None, SHOP),
        ("two_banks:transfer_back", None, "two_banks:app"),
    ],
)
def test_the_workload_determines_the_default_app(workload, app, found, tmp_path):
    assert app_for(workload, tmp_path / "none", app) == found


@pytest.mark.parametrize("workload", ["no.such:saga", "two_banks:NORTH"])
def test_an_unknown_saga_is_refused(workload, tmp_path):
    with pytest.raises(DefiniteError, match="E_CONFIG"):
        app_for(workload, tmp_path, None)


def test_a_saga_without_an_example_is_refused(tmp_path, monkeypatch):
    (tmp_path / "plain_trip.py").write_text(
        "from two_banks import NORTH, Transfer\n"
        "from two_banks.accounts import Accounts\n"
        "from raytx import App, Saga, Step\n"
        "trip = Saga(name='trip', input=Transfer, "
        "steps=[Step(name='withdraw', service=NORTH, request=lambda c: {},"
        " compensation='x')])\napp = App(services=[Accounts(NORTH)], flows=[trip])\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(DefiniteError, match="no example"):
        prepare(plan(app="plain_trip:app", workload="plain_trip:trip", orders=1))
    sys.modules.pop("plain_trip")


def test_an_example_that_raises_later_is_identified_by_its_number():
    saga = replace(
        bank.flow_named("transfer"),
        example=lambda number: [bank.flow_named("transfer").sample(number)][number // 7],
    )
    feed = Samples(bank, saga, orders=9, run="run", first=5).feed()
    assert [feed.take().number for _ in range(2)] == [0, 1]
    with pytest.raises(
        DefiniteError, match=r"E_SAGA_DEFINITION: saga 'transfer': its example 7 raised IndexError"
    ):
        feed.take()


@pytest.mark.parametrize(
    ("examples", "message"),
    [
        ("", "examples for no flow"),
        ("replace(transfer, example=id)", None),
        ("transfer, transfer_back", "examples for transfer, transfer_back: name a single flow"),
    ],
)
def test_an_app_is_a_workload_if_one_of_its_sagas_has_an_example(
    tmp_path, monkeypatch, examples, message
):
    name = f"own_{len(examples)}"
    (tmp_path / f"{name}.py").write_text(
        "from dataclasses import replace\n"
        "from two_banks import NORTH, SOUTH, transfer, transfer_back\n"
        "from two_banks.accounts import Accounts\nfrom raytx import App\n"
        "bare = replace(transfer, name='bare', example=None)\n"
        f"app = App(services=[Accounts(NORTH), Accounts(SOUTH)], flows=[bare, {examples}])\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    if message is None:
        assert app_for(f"{name}:app", tmp_path, None) == f"{name}:app"
    else:
        with pytest.raises(
            DefiniteError, match=f"--workload: {name}:app is an app, not a flow. It has {message}"
        ):
            app_for(f"{name}:app", tmp_path, None)
    sys.modules.pop(name)


def test_uniform_orders_cover_all_skus_and_hot_orders_use_a_single_sku():
    uniform = make_baskets(3_000, 1, profile=OrderProfile.UNIFORM)
    lines = [line for number in range(len(uniform)) for line in uniform[number].lines]
    by_sku = Counter(line.sku for line in lines)
    assert len(by_sku) > 2_000
    assert by_sku.most_common(1)[0][1] < 15
    assert {len(uniform[number].lines) for number in range(len(uniform))} == {1, 2, 3}
    hot = make_baskets(100, 1, profile=OrderProfile.HOT)
    assert {
        (len(hot[n].lines), hot[n].lines[0].sku, hot[n].lines[0].quantity) for n in range(100)
    } == {(1, hot[0].lines[0].sku, 1)}
    assert len({hot[number].customer for number in range(100)}) > 90


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"workload": "retial"}, "no workload 'retial'"),
        ({"workload": "hot", "trace": Path("x")}, "--trace needs the workload retail"),
        ({"workload": "append", "watch": True}, "--watch"),
        ({"workload": "a:b", "stock_share": Decimal(1)}, "--stock-share"),
        ({"stock_share": Decimal(1), "duration_s": 1.0}, "--orders too"),
        ({"duration_s": 0.0}, "--duration"),
        ({"processes": 2, "returns": True, "trace": Path("x")}, "--returns"),
        ({"orders": 3, "processes": 5}, "--orders: 3 is too few for --processes 5"),
        ({"concurrency": 1, "processes": 4}, "--concurrency: 1 is too low for --processes 4"),
        ({"capacity_p99_ms": 5.0, "orders": 5}, "--find-capacity"),
        ({"capacity_p99_ms": 5.0, "chaos": "usual"}, "drop --chaos"),
        ({"capacity_p99_ms": 5.0, "stock_share": Decimal("0.9")}, "drop --stock-share"),
        (
            {"capacity_p99_ms": 5.0, "stock_share": Decimal("0.9"), "duration_s": 5.0},
            "drop --stock-share",
        ),
        *(({"patience_s": seconds}, "--patience must be") for seconds in (0.0, inf, nan, 86_401.0)),
        *(({"warm_up_s": seconds}, "--warm-up must be") for seconds in (-1.0, inf, nan, 86_401.0)),
        *(
            ({"chaos": f"seconds={seconds}"}, "--chaos: seconds must be")
            for seconds in ("inf", "nan", "-1", "1e6")
        ),
        ({"skip_bad": True}, "--skip-bad needs --trace"),
    ],
)
def test_incompatible_options_are_refused(values, message):
    with pytest.raises(DefiniteError, match=message):
        plan(**values).check()


def test_the_shares_of_the_processes_add_up():
    whole = plan(orders=11, concurrency=5, processes=3)
    parts = [whole.share(index) for index in range(3)]
    assert [part.orders for part in parts] == [4, 4, 3]
    assert [part.concurrency for part in parts] == [2, 2, 1]
    assert {part.processes for part in parts} == {1}
    assert plan(processes=4).share(0).orders == 2_500
    timed = plan(processes=2, duration_s=3.0, warm_up_s=1.0, lines=LineRange(1, 1)).share(1)
    assert timed.orders is None
    assert timed.times.duration_s == 4.0
    assert timed.times.warm_up_s == 1.0
    assert prepare(timed).workload.orders == timed.orders_made
    sources = [
        prepare(part, f"run{letter}").workload for part, letter in zip(parts, "abc", strict=True)
    ]
    keys = [work.key for source in sources for work in works(source, 4) if work is not None]
    assert len(keys) == len(set(keys)) == 11


@pytest.mark.parametrize(("workload", "skus"), [("hot", 1), ("uniform", SKUS)])
def test_processes_place_different_orders_at_the_same_shop(workload, skus):
    whole = plan(workload=workload, orders=16_000, processes=4)
    parts = [prepare(whole.share(index)).workload.baskets for index in range(4)]
    lines = [line for part in parts for number in range(len(part)) for line in part[number].lines]
    assert len({line.sku for line in lines}) <= skus
    assert len({(line.sku, line.unit_price_minor) for line in lines}) <= skus
    assert len({tuple(part[number].customer for number in range(20)) for part in parts}) == 4


def test_samples_are_distributed_round_robin_among_the_processes():
    whole = plan(app="two_banks:app", workload="two_banks:transfer", orders=4, processes=2)
    ids = [
        work.input["transfer_id"]
        for index in range(2)
        for work in works(prepare(whole.share(index)).workload, 2)
    ]
    assert ids == ["transfer-0", "transfer-2", "transfer-1", "transfer-3"]


def test_processes_place_no_sample_twice_regardless_of_the_logs_contents(tmp_path):
    shop = Shop(tmp_path, bank)
    whole = plan(
        data=tmp_path, app="two_banks:app", workload="two_banks:transfer", orders=9, processes=4
    )
    whole = replace(whole, first_sample=take_samples(tmp_path, whole.samples_max))
    ids = []
    # Each process starts after others have already placed orders.
    for index in range(4):
        ids += [
            work.input["transfer_id"]
            for work in works(prepare(whole.share(index)).workload, 3)
            if work is not None
        ]
        shop.submit(
            f"key-{index}", "transfer", bank.flow_named("transfer").sample(index).model_dump()
        )
    shop.close()
    first = whole.first_sample
    assert sorted(ids) == sorted(f"transfer-{first + n}" for n in range(9))
    assert first + 9 <= take_samples(tmp_path, 5) == take_samples(tmp_path, 1) - 5


def test_samples_are_used_once_even_if_their_run_left_nothing_in_the_log(tmp_path):
    Shop(tmp_path).close()
    begun = [take_samples(tmp_path, 1_000) for _ in range(3)]
    assert begun == [begun[0], begun[0] + 1_000, begun[0] + 2_000]
    assert (tmp_path / NEXT_SAMPLE).stat().st_mode & 0o077 == 0
    (tmp_path / NEXT_SAMPLE).write_text("damaged")
    with pytest.raises(DefiniteError, match="E_DATA_DIR"):
        take_samples(tmp_path, 1)


def test_without_a_counter_file_the_next_sample_is_derived_from_the_log(tmp_path):
    shop = Shop(tmp_path, bank)
    shop.submit("key", "transfer", bank.flow_named("transfer").sample(1).model_dump())
    shop.close()
    assert take_samples(tmp_path, 1) >= 2


def test_the_orders_of_a_trace_are_distributed_round_robin(tmp_path):
    path = tmp_path / "trace.csv"
    path.write_text(
        "InvoiceNo,StockCode,Quantity,UnitPrice,CustomerID\n"
        + "".join(
            f"{number},22423,{number - 536_364},12.75,17850\n" for number in range(536_365, 536_370)
        )
    )
    parts = [prepare(plan(trace=path, processes=2).share(index)).workload for index in range(2)]
    assert [part.orders for part in parts] == [3, 2]
    with pytest.raises(DefiniteError, match="--processes: 6 processes cannot share the 5 orders"):
        prepare(plan(trace=path, processes=6))
    units = [
        work.input["lines"][0]["quantity"] for part in parts for work in works(part, part.orders)
    ]
    assert sorted(units) == [1, 2, 3, 4, 5]
