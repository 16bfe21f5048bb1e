from django.db.models import F
from psycopg import Connection

from raytx import DjangoService, Refused

from .messages import Payment, Purchase, Refund
from .models import Order, Product


def lock_order(order_id: str, *statuses: str) -> Order | Refused:
    """Lock an order that has one of these statuses, or refuse with its actual status."""
    order = Order.objects.select_for_update().filter(id=order_id).first()
    if order is None:
        return Refused("NO_ORDER")
    return order if order.status in statuses else Refused(order.status)


class Store(DjangoService):
    name = "store"
    transaction_isolation = "READ COMMITTED"

    def query_price(self, db: Connection, sku: str) -> int | Refused:
        product = Product.objects.filter(sku=sku).first()
        return product.cents if product else Refused("NO_PRODUCT")

    def transact_reserve(self, db: Connection, purchase: Purchase, paid: Payment) -> Refused | None:
        product = Product.objects.select_for_update().get(sku=purchase.sku)
        if Order.objects.filter(id=purchase.id).exists():
            return Refused("ID_TAKEN")
        if product.stock == 0:
            return Refused("OUT_OF_STOCK")
        product.stock -= 1
        product.save()
        product.order_set.create(id=purchase.id, cents=paid.cents, payment=paid.reference)
        return None

    def prepare_capturing(self, db: Connection, order_id: str) -> str | Refused:
        order = lock_order(order_id, "RESERVED")
        if isinstance(order, Refused):
            return order
        order.status = "CAPTURING"
        order.save()
        return order.payment

    def commit_capturing(self, db: Connection, order_id: str, result: str) -> None:
        Order.objects.filter(id=order_id).update(status="PAID")

    def rollback_capturing(self, db: Connection, order_id: str, result: str) -> None:
        Order.objects.filter(id=order_id).update(status="UNPAID")

    def transact_cancel(self, db: Connection, order_id: str) -> str | Refused:
        order = lock_order(order_id, "RESERVED", "UNPAID")
        if isinstance(order, Refused):
            return order
        order.status = "CANCELLED"
        order.save()
        Product.objects.filter(sku=order.product_id).update(stock=F("stock") + 1)
        return order.payment

    def transact_refund(self, db: Connection, refund: Refund) -> Payment | Refused:
        order = lock_order(refund.id, "PAID")
        if isinstance(order, Refused):
            return order
        if order.refunded + refund.cents > order.cents:
            return Refused("TOO_MUCH")
        order.refunded += refund.cents
        order.save()
        return Payment(reference=order.payment, cents=refund.cents)
