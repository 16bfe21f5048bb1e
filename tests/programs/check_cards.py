"""The released manual's examples with a card provider or their own database."""

from datetime import timedelta

import pytest
from psycopg import Connection

from raytx import App, Flow
from raytx.testing import given

CHARGE = {"card": "tok_1", "amount_minor": 5}
STOCK = {"lamp": 2, "bulb": 0, "candle": 50}


@pytest.fixture
def with_sales(postgres_installed, load, examples):
    return lambda name: given(load(name).app, schema=examples / "sales.sql")


def stock(ended):
    return dict(ended.database("sales", Connection).execute("SELECT sku, count FROM stock"))


def test_a_sale_commits_all_steps_or_none(with_sales):
    lamp = {"customer": "ann", "sku": "lamp"}
    ended = with_sales("selling").submitted("sell", lamp).expect("COMMITTED", send="DONE")
    assert (stock(ended)["lamp"], ended.captured("cards")) == (1, 4_000)
    bulb = with_sales("selling").submitted("sell", lamp | {"sku": "bulb"})
    bulb.expect("ABORTED", "OUT_OF_STOCK", charge="ROLLED_BACK")


def test_a_missing_item_gets_a_substitute(with_sales):
    basket = {"skus": ["bulb", "lamp"], "substitute": "candle"}
    ended = with_sales("substitutes").submitted("pack", basket).expect("COMMITTED")
    assert stock(ended) == STOCK | {"lamp": 1, "candle": 49}


def test_the_parts_of_an_incomplete_kit_go_back(with_sales):
    choice = {"kits": [["lamp", "bulb"], ["candle"]]}
    ended = with_sales("kits").submitted("pack_kit", choice).expect("COMMITTED")
    assert stock(ended) == STOCK | {"candle": 49}


def test_a_card_is_charged_each_night(load):
    assert given(load("nightly").app).lasting(timedelta(days=7)).run().captured("cards") == 800


def test_a_withdrawn_party_releases_its_charge(load):
    scenario = given(load("parties").app).submitted("party", CHARGE)
    for hours, name in enumerate("abc"):
        after = timedelta(hours=hours)
        scenario = scenario.signalled("answer", {"approved": True}, item=name, after=after)
    assert scenario.expect("COMMITTED").value() == ["a", "b", "c"]
    withdrawn = scenario.signalled("withdrawn", {"approved": False}, after=timedelta(minutes=90))
    withdrawn.expect("ABORTED", "WITHDRAWN", charge="ROLLED_BACK")


def test_every_member_pays_the_dues_once(load):
    dues = load("dues")
    flow = Flow(name="dues", input=dues.Club, run=dues.right, services=[dues.cards])
    app = App(flows=[flow])
    ended = given(app).submitted(flow, {"members": ["ann", "ann"]}).expect("COMMITTED")
    assert ended.captured("cards") in {10, 12}
