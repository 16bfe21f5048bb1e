"""The inventory service: FastAPI and SQLAlchemy. Only the last line concerns raytx."""

import os

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, PositiveInt
from sqlalchemy import create_engine, text

from raytx_web import Join

engine = create_engine(os.environ["DATABASE_URL"], pool_size=16, pool_pre_ping=True)
api = FastAPI()

TAKE = "UPDATE items SET count = count - :count WHERE sku = :sku AND count >= :count"
RECORD = "INSERT INTO moves (reference, sku, count) VALUES (:reference, :sku, :count)"


class Move(BaseModel):
    reference: str
    count: PositiveInt


@api.post("/items/{sku}/take")
def take(sku: str, move: Move) -> dict[str, int]:
    values = {"sku": sku, **move.model_dump()}
    with engine.begin() as db:
        price = db.scalar(text(f"{TAKE} RETURNING price"), values)
        if price is None:
            raise HTTPException(409, f"{sku} is out of stock")
        db.execute(text(RECORD), values)
    return {"price": price * move.count}


app = Join(api, engine=engine, secret=os.environ["RAYTX_SECRET"])
