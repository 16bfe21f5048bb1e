from pydantic import BaseModel, PositiveInt


class OrderId(BaseModel):
    id: str


class Purchase(OrderId):
    sku: str
    card: str
    email: str


class Refund(OrderId):
    cents: PositiveInt


class Payment(BaseModel):
    reference: str
    cents: int
