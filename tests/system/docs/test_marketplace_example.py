"""docs/examples/marketplace.py in the simulator, and under mypy."""

from __future__ import annotations

import importlib
import re
import sys
from datetime import timedelta

import pytest
from typer.testing import CliRunner

from manual import ROOT
from marketplace_example import FOLDER, order, write_copy
from raytx.cli.main import cli
from raytx.testing import given
from samples import sample

YES = {"approved": True}
NO = {"approved": False}
SOLD = {"lamp-1": "sold", "vase-1": "sold", "desk-1": "sold"}
# The text to replace, its replacement, and mypy's error code
MISTAKES = {
    "request": ("post.transact_book, order.address", "post.transact_book, order", "arg-type"),
    "result": ("if charge.verify_at:", "if charge.verify_url:", "attr-defined"),
    "value": ("outcome.value.tracking", "outcome.value.number", "attr-defined"),
    "sent_event": ("signal(verification, verdict,", "signal(verification, example(0),", "misc"),
    "received_event": (
        'approved:\n            raise Abort("REJECTED")',
        'accepted:\n            raise Abort("REJECTED")',
        "attr-defined",
    ),
}


@pytest.fixture(scope="module")
def market():
    with pytest.MonkeyPatch.context() as changed:
        changed.syspath_prepend(FOLDER)
        yield importlib.import_module("marketplace")
    del sys.modules["marketplace"]


@pytest.fixture
def placed(market):
    return lambda **changes: given(market.app).submitted(market.checkout, order(**changes))


def assert_no_hold(ended):
    assert ended.stored("stock") == {}
    assert ended.stored("cards") == {}
    assert set(ended.steps().values()) <= {"ROLLED_BACK", "REFUSED"}


def test_a_small_order_has_a_step_for_each_seller_and_goes_by_courier(placed):
    ended = placed().expect("COMMITTED")
    assert ended.steps() == dict.fromkeys(["reserve", "reserve.2", "charge", "book"], "COMMITTED")
    assert ended.value().tracking == "courier-GB"
    assert ended.stored("stock") == SOLD
    assert ended.stored("cards") == {"plain": 4_000}


def test_the_postal_service_delivers_where_the_courier_does_not(placed):
    ended = placed(country="IE").expect("COMMITTED", **{"book.2": "COMMITTED"})
    assert ended.value().tracking == "post-IE"
    assert ended.stored("courier") == {}
    assert ended.stored("post") == {"parcels/IE": 1}


def test_an_order_that_both_carriers_refuse_leaves_no_hold(placed):
    assert_no_hold(placed(country="FR").expect("ABORTED", "UNDELIVERABLE"))


def test_an_item_is_sold_once(market, placed):
    later = timedelta(minutes=1)
    ended = placed().submitted(market.checkout, order(card="other"), key="late", after=later).run()
    ended.expect("late", "ABORTED", "SOLD_OUT")
    assert ended.stored("stock") == SOLD
    assert ended.stored("cards") == {"plain": 4_000}


def test_a_refused_verification_leaves_no_hold(market, placed):
    scenario = placed(card="3ds").signalled(market.verification, NO)
    assert_no_hold(scenario.expect("ABORTED", "NOT_VERIFIED", charge="ROLLED_BACK"))


def test_an_order_at_the_limit_needs_no_review(placed):
    assert placed(price_minor=50_000).expect("COMMITTED").stored("cards") == {"plain": 100_000}


def test_a_verified_order_is_approved_after_two_days_and_a_power_failure(market, placed):
    ended = (
        placed(card="3ds", price_minor=60_000)
        .signalled(market.verification, YES)
        .signalled(market.review, YES, after=timedelta(days=2))
        .crash("*", "at a wake", nth=2, power=True)
        .expect("COMMITTED")
    )
    assert ended.signals == ["ACCEPTED", "ACCEPTED"]
    assert ended.stored("stock") == SOLD
    assert ended.stored("cards") == {"3ds": 120_000}


def test_a_rejected_order_leaves_no_hold(market, placed):
    scenario = placed(price_minor=60_000).signalled(market.review, NO)
    assert_no_hold(scenario.expect("ABORTED", "REJECTED", charge="ROLLED_BACK"))


def test_a_review_that_comes_too_late_leaves_no_hold(market, placed):
    scenario = placed(price_minor=60_000).signalled(market.review, YES, after=timedelta(days=4))
    ended = scenario.expect("ABORTED", "E_WAIT_TIMEOUT", charge="ROLLED_BACK")
    assert ended.signals == ["E_TOO_LATE"]
    assert_no_hold(ended)


@pytest.mark.usefixtures("market")
def test_the_marketplace_keeps_the_contract_and_survives_random_failures():
    seeds = f"--seeds={sample(2, long=8)}"
    arguments = ["test", "marketplace:checkout", seeds, "--only", "contract,simulator"]
    result = CliRunner().invoke(cli, arguments)
    assert result.exit_code == 0, result.output


def test_mypy_accepts_the_example_and_finds_each_mistake(tmp_path, monkeypatch):
    from mypy import api  # noqa: PLC0415 - slow to import

    monkeypatch.chdir(ROOT)
    expected = {
        (name, str(write_copy(tmp_path / f"{name}.py", old, new)), code)
        for name, (old, new, code) in MISTAKES.items()
    }
    files = [FOLDER / "marketplace.py", *tmp_path.glob("*.py")]
    report, _, _ = api.run(["--config-file=tests/mypy_for_apps.ini", *map(str, files)])
    found = re.findall(r"(\w+)\.py:(\d+): error: .*\[([\w-]+)\]$", report, re.MULTILINE)
    assert set(found) == expected, report
