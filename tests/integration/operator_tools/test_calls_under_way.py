"""An operator's statement counts only for an attempt that had ended before they looked it up."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from integration.sellers_app import CALL_MS_MAX
from integration.sellers_rig import APP, SellersMarket
from integration.shop import kill_actors, running
from polling import WAIT_S, until
from raytx import Operator
from samples import sample

pytestmark = pytest.mark.gate_on_postgres

FORGOTTEN = "E_KEY_FORGOTTEN"
UNDER_WAY = "E_CALL_UNDER_WAY"
PAID = """--result '{"transfer": "t1", "cents": 900}'"""
# For each call: its step, its service, and what its flow needs to reach it.
CALLS = {
    "hold": ("hold", "cards", {}),
    "pay": ("pay", "bank", {}),
    "capture": ("hold", "cards", {}),
    "bonus": ("bonus", "bank", {}),
    "unfee": ("fee", "cards", {"flow": "regret"}),
}


@pytest.fixture(autouse=True)
def quick_stops(monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)


@pytest.fixture
def market(tmp_path):
    with SellersMarket(tmp_path).in_process() as market:
        yield market


def lose_first_call(market, call, **fields):
    market.books.switch("losing", on=True)
    market.books.switch("dropping", on=True)
    return market.start("ann", loses=call, **fields)


def asks_about(market, attempt):
    return f"--attempt {attempt}" in market.run("raytx show ann")


def resend_slowly(market, step):
    until(lambda: asks_about(market, 1))
    market.books.switch("slow", on=True)
    assert done(market, f"retry ann --not-served --step {step}") == "done"
    until(lambda: market.books.has("called"))


def done(market, command):
    printed = market.run(f"raytx {command} --reason looked --json")
    (result,) = json.loads(printed)["transactions"]
    return result["done"]


def check_all_refused(market, step, service, attempt):
    named = f"--attempt {attempt}"
    commands = [
        f"retry ann --not-served {named}",
        f"retry ann --not-served --step {step} {named}",
        f"retry ann --not-served --rollbacks-of {service} {named}",
        f"cancel ann --not-served --step {step} {named}",
        f"resolve ann {step} {named}",
        f"resolve ann {step} {PAID} {named}",
        f"resolve ann {named}",
    ]
    assert [one for one in commands if done(market, one) != "refused"] == []


def check_race(market, call, disturb=lambda: None):
    step, service, fields = CALLS[call]
    lose_first_call(market, call, **fields)
    resend_slowly(market, step)
    assert done(market, f"retry ann --not-served --step {step} --attempt 2") == "refused"
    disturb()
    # The call's thread outlives its time limit.
    time.sleep(2 * CALL_MS_MAX / 1_000)
    check_all_refused(market, step, service, attempt=2)
    assert market.codes("ann") == [UNDER_WAY]
    assert not asks_about(market, 2)

    market.books.switch("slow", on=False)
    until(lambda: asks_about(market, 2))
    check_all_refused(market, step, service, attempt=1)
    assert (market.books.calls("ann", call), market.books.count("ann", call)) == (2, 1)


@pytest.mark.parametrize("call", sample(["hold", "capture", "unfee"], long=list(CALLS)))
def test_no_statement_counts_until_the_resent_call_has_ended(market, call):
    check_race(market, call)
    events = json.loads(market.run("raytx show ann --json"))["events"]
    codes = [event["code"] for event in events if event["code"] in (FORGOTTEN, UNDER_WAY)]
    assert codes[-3:] == [FORGOTTEN, UNDER_WAY, FORGOTTEN]


@pytest.mark.parametrize("call", sample(["bonus"], long=["pay", "bonus"]))
def test_a_restart_does_not_end_a_call(market, call):
    check_race(market, call, market.restart)


def test_on_postgresql(tmp_path, postgres_url):
    with SellersMarket(tmp_path, postgres_url).in_process() as market:
        check_race(market, "pay", market.restart)
        assert done(market, f"resolve ann pay {PAID} --attempt 2") == "done"
        assert market.client.lookup(key="ann").outcome(WAIT_S).committed


@pytest.mark.needs_ray
@pytest.mark.parametrize("call", sample(["pay"], long=["pay", "capture"]))
def test_on_ray_a_crash_of_the_shard_does_not_end_a_call(head, tmp_path, call):
    market = SellersMarket(tmp_path)
    with running(market.data, APP) as market.client:
        check_race(market, call, lambda: kill_actors(market.client, "shard-0"))


def test_the_rollback_of_a_sleeping_flow_is_under_way_too(market):
    lose_first_call(market, "unfee", flow="regret", then="sleep")
    resend_slowly(market, "fee")
    check_all_refused(market, "fee", "cards", attempt=2)
    market.books.switch("slow", on=False)
    until(lambda: asks_about(market, 2))
    check_all_refused(market, "fee", "cards", attempt=1)
    assert done(market, "resolve ann fee --attempt 2") == "done"
    assert market.books.calls("ann", "unfee") == 2


@pytest.mark.parametrize(
    ("call", "step"),
    [
        ("wire", "wire"),
        ("refund", "reserve"),
        *sample([], long=[("reserve", "reserve"), ("settle", "reserve"), ("tip", "tip")]),
    ],
)
def test_a_call_that_failed_at_once_is_under_way_until_its_time_limit(market, call, step):
    lose_first_call(market, call, flow="sell_abroad")
    until(lambda: market.codes("ann"), [UNDER_WAY])
    check_all_refused(market, step, "abroad", attempt=1)
    market.restart()
    check_all_refused(market, step, "abroad", attempt=1)
    assert (market.codes("ann"), market.books.calls("ann", call)) == ([UNDER_WAY], 1)


def test_of_two_operators_with_opposite_statements_only_one_succeeds(market):
    lose_first_call(market, "bonus")
    until(lambda: asks_about(market, 1))
    market.books.switch("slow", on=True)
    operator = Operator(market.client)
    with ThreadPoolExecutor() as pool:
        retry = pool.submit(operator.retry, ["ann"], who="bob", served=[], step="bonus")
        resolve = pool.submit(operator.resolve, "ann", "bonus", who="eve", reason="paid by hand")
    market.books.switch("slow", on=False)
    assert sorted([retry.result()[0].done, resolve.result().done]) == ["done", "refused"]
