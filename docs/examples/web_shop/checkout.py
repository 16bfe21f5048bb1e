"""The raytx app: one flow across the three web services, and a notification after its commit."""

from pydantic import BaseModel, PositiveInt

from raytx import App, Flow, Service, State, Tx, Web, WebService


class Order(BaseModel):
    reference: str
    customer: str
    sku: str
    count: PositiveInt
    country: str


class Charge(BaseModel):
    reference: str
    owner: str
    amount: int


class Inventory(WebService):
    name = "inventory"
    refusals = {409: "OUT_OF_STOCK"}

    def transact_take(self, web: Web, order: Order) -> int:
        move = {"reference": order.reference, "count": order.count}
        return int(web.post(["items", order.sku, "take"], json=move).json()["price"])


class Payment(WebService):
    name = "payment"
    refusals = {402: "NO_FUNDS"}

    def transact_charge(self, web: Web, charge: Charge) -> int:
        return int(web.post("/charges", json=charge.model_dump()).json()["id"])


class Shipping(WebService):
    name = "shipping"
    refusals = {422: "NO_CARRIER"}
    # A flow calls this service twice, and occupies one of its 16 threads in between.
    stays_open = True
    connections_max = 6

    def transact_book(self, web: Web, order: Order) -> int:
        shipment = {"reference": order.reference, "country": order.country}
        return int(web.post("/shipments", json=shipment).json()["id"])

    def transact_pack(self, web: Web, shipment: int, order: Order) -> None:
        web.post(["shipments", shipment, "parcels"], json={"sku": order.sku, "count": order.count})


class Notifications(Service):
    name = "notifications"

    def perform_confirm(self, state: State, order: Order) -> None:
        state[order.reference] = f"{order.count} of {order.sku} are on their way"

    def query_sent(self, state: State) -> list[str]:
        return list(state)


def example(n: int) -> Order:
    """Three orders in ten fail, one at each service."""
    return Order(
        reference=f"order-{n}",
        customer="stranger" if n % 10 == 6 else f"customer-{n % 97}",
        sku=f"item-{n % 89}",
        count=5_000 if n % 10 == 3 else 1 + n % 3,
        country="AQ" if n % 10 == 9 else "FR",
    )


inventory = Inventory()
payment = Payment()
shipping = Shipping()
notifications = Notifications()


@Flow.define(services=[inventory, payment, shipping, notifications], example=example)
async def checkout(tx: Tx, order: Order) -> int:
    price = await tx.step(inventory.transact_take, order)
    charge = Charge(reference=order.reference, owner=order.customer, amount=price)
    await tx.step(payment.transact_charge, charge)
    shipment = await tx.step(shipping.transact_book, order)
    await tx.step(shipping.transact_pack, shipment, order)
    tx.after_commit(notifications.perform_confirm, order)
    return shipment


app = App(flows=[checkout])
