"""Places four orders in the example shop on Ray, and breaks something under three of them.

The orders stay in the directory `driver-data`. A second run repeats their keys, so it gets the same
outcomes and sells nothing more.
"""

import ray

from raytx import Client, FaultSettings, Handle, Settings, connect
from raytx.actors import shop

BOOKS = shop.OpenBooks(
    stock=[shop.StockLine(sku="LAMP", quantity=10)],
    accounts=[shop.AccountLine(account="ann", amount_minor=10_000)],
)


def order_lamp(client: Client, key: str, deadline_ms: int = 60_000) -> Handle[str]:
    order = shop.order_of(1, "LAMP", customer="ann", order_id=key)
    return client.submit(shop.place_order, order, key=key, deadline_ms=deadline_ms)


def report(order: Handle[str]) -> None:
    outcome = order.outcome()
    if outcome.committed:
        print(f"{outcome.key}: COMMITTED, tracking number {outcome.value}")
    else:
        print(f"{outcome.key}: ABORTED, {outcome.code} at {outcome.service}")


# Only a rehearsal lets a script switch faults on.
rehearsal = Settings(rehearsal=True)
with connect("driver-data", app="raytx.actors.shop:app", settings=rehearsal) as client:
    client.submit(shop.open_books, BOOKS, key="books").outcome()
    report(order_lamp(client, "paid"))

    # The payment is declined, so the reserved lamp is released.
    client.set_faults("payment", FaultSettings(decline=1))
    report(order_lamp(client, "declined"))
    client.set_faults("payment", None)

    # Shipping does not answer before the deadline, so the lamp and the money are released.
    client.set_faults("shipping", FaultSettings(latency_ms=60_000))
    report(order_lamp(client, "late", deadline_ms=2_000))

    # Shipping is still slow, so this order is open when its shard dies. A new shard finishes it.
    crashed = order_lamp(client, "crashed")
    crashed.accepted().answer()
    ray.kill(client.actor("shard-0"))
    client.set_faults("shipping", None)
    report(crashed)

    stock = client.query("inventory", "stock", {"sku": "LAMP"}).answer()
    balance = client.query("payment", "balance", {"account": "ann"}).answer()
    print(f"{stock['available']} of 10 lamps and {balance['available_minor']} pence are left")
