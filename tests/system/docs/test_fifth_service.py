"""The page on the example shop adds a service to the shop's order."""

import inspect
import re
import sys
from types import ModuleType

import pytest

from manual import EXAMPLES, ROOT
from raytx import App
from raytx.actors import shop
from raytx.actors.shop import orders
from raytx.actors.shop.examples import sample_order
from raytx.testing import given

PAGE = (ROOT / "docs/reference/example-shop.md").read_text()
UNDELIVERABLE = 11


@pytest.fixture
def extended_shop(monkeypatch):
    (step,) = re.findall(r"`(await tx\.step\(vouchers\..*?)`", PAGE)
    source = inspect.getsource(orders).replace("notification],", "notification, vouchers],")
    source = source.replace("    shipped = ", f"    {step}\n    shipped = ")
    module = ModuleType("extended_shop")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(EXAMPLES["shop_vouchers"] + source, vars(module))
    return App(flows=[module.place_order, module.open_books], opening=shop.app.opening)


def test_the_voucher_commits_with_its_order(extended_shop) -> None:
    placed = given(extended_shop).submitted("place_order", sample_order(0))
    placed.expect("COMMITTED", redeem="COMMITTED")


def test_a_refused_shipment_gives_the_voucher_back(extended_shop) -> None:
    placed = given(extended_shop).submitted("place_order", sample_order(UNDELIVERABLE))
    placed.expect("ABORTED", "UNDELIVERABLE", redeem="ROLLED_BACK")
