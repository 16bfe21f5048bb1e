"""The shop of the rival systems keeps its totals, and notices when they are wrong."""

import asyncio

import pytest

from benchmarks.systems.rival_shop import REFUSED, UNDELIVERABLE, LocalShop, place_order

BOOKS = {
    "stock": [{"sku": "A", "quantity": 6}],
    "accounts": [{"account": "ann", "amount_minor": 20}],
}
ORDER = {
    "lines": [{"sku": "A", "quantity": 2}, {"sku": "A", "quantity": 1}],
    "customer": "ann",
    "amount_minor": 7,
    "address": {"country": "France"},
    "email": "ann@example.com",
}


def placed(*orders, loses=""):
    """Return the shop after these orders, and their codes. The operation `loses` has no effect."""
    shop = LocalShop()

    def start(name, *arguments):
        work = asyncio.sleep(0, "lost") if name == loses else shop.operations[name](*arguments)
        return asyncio.ensure_future(work)

    async def place_all():
        await shop.open_books("books", BOOKS)
        return [await place_order(start, str(number), one) for number, one in enumerate(orders)]

    return shop, asyncio.run(place_all())


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({"lines": [{"sku": "A", "quantity": 4}]}, REFUSED),
        ({"amount_minor": 14}, REFUSED),
        ({"address": {"country": ""}}, UNDELIVERABLE),
    ],
)
def test_a_failed_order_leaves_the_stock_and_the_money_to_the_next(change, code) -> None:
    shop, codes = placed(ORDER, ORDER | change, ORDER)
    assert codes == ["", code, ""]
    assert shop.adds_up(2)
    assert not shop.adds_up(3)


@pytest.mark.parametrize("step", ["ship", "confirm", "capture", "notify", "release", "void"])
def test_the_books_show_a_lost_step(step) -> None:
    shop, _ = placed(ORDER, ORDER | {"address": {"country": ""}}, loses=step)
    assert not shop.adds_up(1)
