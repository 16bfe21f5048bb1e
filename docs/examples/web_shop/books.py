"""Compares the tables of the three services with the orders that raytx has committed."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from checkout import Order
from servers import WebServer

PRICE = 10
STOCK = 1_000
BALANCE = 10_000


def problems(servers: Mapping[str, WebServer], committed: Sequence[Order]) -> Iterator[str]:
    sold = Counter[str]()
    spent = Counter[str]()
    for order in committed:
        sold[order.sku] += order.count
        spent[order.customer] += order.count * PRICE
    expected = {
        ("inventory", "SELECT reference, sku, count FROM moves"): [
            (order.reference, order.sku, order.count) for order in committed
        ],
        ("inventory", "SELECT sku, count FROM items"): [
            (f"item-{n}", STOCK - sold[f"item-{n}"]) for n in range(100)
        ],
        ("payment", "SELECT reference, owner, amount FROM charges"): [
            (order.reference, order.customer, order.count * PRICE) for order in committed
        ],
        ("payment", "SELECT owner, balance FROM accounts"): [
            (f"customer-{n}", BALANCE - spent[f"customer-{n}"]) for n in range(100)
        ],
        (
            "shipping",
            "SELECT reference, sku, count FROM shipments s LEFT JOIN parcels ON shipment = s.id",
        ): [(order.reference, order.sku, order.count) for order in committed],
        ("shipping", "SELECT gid FROM pg_prepared_xacts"): [],
    }
    for (service, query), rows in expected.items():
        found = Counter(servers[service].sql(query))
        wanted = Counter(rows)
        if found != wanted:
            yield f"{query}: has {list(found - wanted)[:3]}, lacks {list(wanted - found)[:3]}"
