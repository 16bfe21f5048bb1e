"""The SQL of a sale, as a shop would write it with SQLAlchemy."""

from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column


class Base(DeclarativeBase):
    pass


class StockRow(Base):
    __tablename__ = "stock"

    id: Mapped[int] = mapped_column(primary_key=True)
    sold: Mapped[int]


class OrderRow(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    item: Mapped[int]


def sell_one(session: Session, number: int, item: int) -> None:
    stock = session.get_one(StockRow, item, with_for_update=True)
    stock.sold += 1
    session.add(OrderRow(id=number, item=item))
