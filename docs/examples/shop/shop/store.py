from sqlalchemy.orm import Session

from raytx import DatabaseService, Refused

from .messages import Payment, Purchase, Refund
from .tables import Order, Product, engine


def lock_order(db: Session, order_id: str, *statuses: str) -> Order | Refused:
    """Lock an order that has one of these statuses, or refuse with its actual status."""
    order = db.get(Order, order_id, with_for_update=True)
    if order is None:
        return Refused("NO_ORDER")
    return order if order.status in statuses else Refused(order.status)


class Store(DatabaseService):
    name = "store"
    engine = engine
    transaction_isolation = "READ COMMITTED"

    def query_price(self, db: Session, sku: str) -> int | Refused:
        product = db.get(Product, sku)
        return product.cents if product else Refused("NO_PRODUCT")

    def transact_reserve(self, db: Session, purchase: Purchase, paid: Payment) -> Refused | None:
        product = db.get_one(Product, purchase.sku, with_for_update=True)
        if db.get(Order, purchase.id):
            return Refused("ID_TAKEN")
        if product.stock == 0:
            return Refused("OUT_OF_STOCK")
        product.stock -= 1
        db.add(Order(id=purchase.id, sku=product.sku, cents=paid.cents, payment=paid.reference))
        return None

    def prepare_capturing(self, db: Session, order_id: str) -> str | Refused:
        order = lock_order(db, order_id, "RESERVED")
        if isinstance(order, Refused):
            return order
        order.status = "CAPTURING"
        return order.payment

    def commit_capturing(self, db: Session, order_id: str, result: str) -> None:
        db.get_one(Order, order_id).status = "PAID"

    def rollback_capturing(self, db: Session, order_id: str, result: str) -> None:
        db.get_one(Order, order_id).status = "UNPAID"

    def transact_cancel(self, db: Session, order_id: str) -> str | Refused:
        order = lock_order(db, order_id, "RESERVED", "UNPAID")
        if isinstance(order, Refused):
            return order
        order.status = "CANCELLED"
        db.get_one(Product, order.sku, with_for_update=True).stock += 1
        return order.payment

    def transact_refund(self, db: Session, refund: Refund) -> Payment | Refused:
        order = lock_order(db, refund.id, "PAID")
        if isinstance(order, Refused):
            return order
        if order.refunded + refund.cents > order.cents:
            return Refused("TOO_MUCH")
        order.refunded += refund.cents
        return Payment(reference=order.payment, cents=refund.cents)
