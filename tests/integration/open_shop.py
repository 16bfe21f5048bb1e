"""Orders that call two of the web shop's services several times each, half of them in reverse."""

from contextlib import suppress

import checkout

from raytx import Abort, App, Flow, Tx


class Inventory(checkout.Inventory):
    stays_open = True
    connections_max = 4


async def check_out(tx: Tx, order: checkout.Order) -> None:
    is_reversed = int(order.reference.rpartition("-")[2]) % 2
    if is_reversed:
        shipment = await tx.step("shipping.book", order)
    await tx.step("inventory.take", order)
    if not is_reversed:
        shipment = await tx.step("shipping.book", order)
    with suppress(Abort):
        async with tx.attempt():
            await tx.step("inventory.take", order)
            raise Abort("ENOUGH")
    charge = {"reference": order.reference, "owner": order.customer, "amount": order.count * 10}
    await tx.step("payment.charge", charge)
    await tx.step("shipping.pack", (shipment, order))


services = [Inventory(), checkout.payment, checkout.shipping]
app = App(services, [Flow(name="checkout", input=checkout.Order, run=check_out, services=services)])
