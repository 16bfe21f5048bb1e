"""The shipping service: Flask and SQLAlchemy. Only the last line concerns raytx."""

import os

from flask import Flask, request
from sqlalchemy import create_engine, text

from raytx_web import Join

engine = create_engine(os.environ["DATABASE_URL"], pool_size=16, pool_pre_ping=True)
api = Flask(__name__)

BOOK = "INSERT INTO shipments (reference, country) VALUES (:reference, :country) RETURNING id"
PACK = "INSERT INTO parcels (shipment, sku, count) VALUES (:shipment, :sku, :count) RETURNING id"


@api.post("/shipments")
def book() -> tuple[dict[str, object], int]:
    if request.json["country"] not in ("DE", "FR", "GB"):
        return {"detail": "no carrier serves this country"}, 422
    with engine.begin() as db:
        return {"id": db.scalar(text(BOOK), request.json)}, 201


@api.post("/shipments/<int:shipment>/parcels")
def pack(shipment: int) -> tuple[dict[str, object], int]:
    with engine.begin() as db:
        return {"id": db.scalar(text(PACK), {**request.json, "shipment": shipment})}, 201


app = Join(api, engine=engine, secret=os.environ["RAYTX_SECRET"])
