"""The flows of the guide to flows do what their page says, on a server with default settings."""

import sys
import textwrap
from datetime import timedelta
from importlib import import_module

import pytest
from psycopg import Connection

from integration.user_programs import run
from manual import EXAMPLES, ROOT, blocks, write_examples
from raytx.testing import given

pytestmark = pytest.mark.usefixtures("postgres_installed")
LAMP = {"customer": "ann", "sku": "lamp"}
STOCK = {"lamp": 2, "bulb": 0, "candle": 50}
ALL_FLOWS = """
import checkout, kits, selling, substitutes
from raytx import App

flows = [selling.sell, substitutes.pack, kits.pack_kit, checkout.checkout]
app = App(flows=flows)
"""
RESERVING = """
from datetime import timedelta

from sales import *


class Reserving(Sales):
{handlers}

reserving = Reserving()


@Flow.define(services=[reserving])
async def reserve(tx: Tx, order: Order) -> None:
    await tx.step(reserving.prepare_reserve, order.sku)
    await tx.sleep(timedelta(days=1))


app = App(flows=[reserve])
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("flows")
    write_examples(folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        for name in EXAMPLES:
            patch.delitem(sys.modules, name, raising=False)
        yield folder
        for name in EXAMPLES:
            sys.modules.pop(name, None)


@pytest.fixture
def scenario(folder):
    return lambda name: given(import_module(name).app, schema=folder / "sales.sql")


def stock(ended):
    rows = ended.database("sales", Connection)
    return dict(rows.execute("SELECT sku, count FROM stock").fetchall())


def test_a_sale_commits_all_steps_or_none(scenario):
    ended = scenario("selling").submitted("sell", LAMP).expect("COMMITTED", send="DONE")
    assert (stock(ended)["lamp"], ended.captured("cards")) == (1, 4_000)
    bulb = scenario("selling").submitted("sell", LAMP | {"sku": "bulb"})
    bulb.expect("ABORTED", "OUT_OF_STOCK", charge="ROLLED_BACK", send="")


def test_a_missing_item_gets_a_substitute(scenario):
    basket = {"skus": ["bulb", "lamp"], "substitute": "candle"}
    ended = scenario("substitutes").submitted("pack", basket).expect("COMMITTED")
    assert ended.value() == ["candle", "lamp"]
    assert stock(ended) == STOCK | {"lamp": 1, "candle": 49}


def test_nothing_is_packed_if_the_substitute_is_missing_too(scenario):
    basket = {"skus": ["lamp", "bulb"], "substitute": "bulb"}
    ended = scenario("substitutes").submitted("pack", basket).expect("ABORTED", "OUT_OF_STOCK")
    assert stock(ended) == STOCK


def test_the_parts_of_an_incomplete_kit_go_back(scenario):
    choice = {"kits": [["lamp", "bulb"], ["candle"]]}
    ended = scenario("kits").submitted("pack_kit", choice).expect("COMMITTED")
    assert ended.value() == ["candle"]
    assert stock(ended) == STOCK | {"candle": 49}


@pytest.mark.parametrize(
    ("answers", "paid_by", "captured"),
    [
        (["error", "error", "yes"], "card", 4_000),
        (["error", "error", "error"], "credit, after E_SERVICE_UNAVAILABLE", 0),
        (["no"], "credit, after DECLINED", 0),
    ],
)
def test_the_card_is_tried_three_times_unless_it_is_declined(
    scenario, monkeypatch, answers, paid_by, captured
):
    provider = import_module("cards").cards.provider
    authorize = provider.authorize
    unused = list(answers)

    async def scripted(*arguments, **options):
        answer = unused.pop(0) if unused else "yes"
        if answer == "error":
            raise RuntimeError("the provider failed")
        return await authorize(*arguments, **options) if answer == "yes" else {"approved": False}

    monkeypatch.setattr(provider, "authorize", scripted)
    ended = scenario("checkout").submitted("checkout", LAMP).expect("COMMITTED")
    assert (ended.value(), ended.captured("cards")) == (paid_by, captured)
    assert ("spend" in ended.steps()) is (paid_by != "card")
    assert unused == []


def test_the_direct_step_of_the_guide_to_databases_reserves_through_a_wait(folder, scenario):
    (handlers,) = blocks("py", (ROOT / "docs/how-to/own-databases.md").read_text())
    source = RESERVING.format(handlers=textwrap.indent(handlers, "    "))
    (folder / "reserving.py").write_text(source)
    order = scenario("reserving").submitted("reserve", LAMP, key="o1")
    assert stock(order.lasting(timedelta(hours=1)).expect("WAITING"))["lamp"] == 1
    assert stock(order.cancelled("o1", after=timedelta(hours=1)).expect("ABORTED")) == STOCK


def test_the_scenario_of_the_page_passes(folder):
    import_module("test_checkout").test_the_credit_pays_if_the_provider_is_too_slow()


def test_the_flows_pass_a_strict_test(folder):
    (folder / "all_flows.py").write_text(ALL_FLOWS)
    (folder / "pyproject.toml").write_text(
        '[tool.raytx]\napp = "all_flows:app"\nschema = "sales.sql"\n'
    )
    options = "--strict", "--seconds", "10", "--workers", "1"
    assert "runs of the flow" in "".join(run(folder, "-m", "raytx.cli.main", "test", *options))
