"""The Flask app of `benchmarks.web_services`, whose endpoint needs 10 ms."""

import os
import time
from typing import Any, Final

from flask import Flask
from sqlalchemy import create_engine, text

from raytx_web import Join

ENDPOINT_S: Final = 0.01
SCHEMA: Final = (
    "CREATE TABLE counts (id int PRIMARY KEY, count int NOT NULL)",
    "INSERT INTO counts SELECT generate_series(0, 999), 0",
)

engine = create_engine(os.environ.get("DATABASE_URL", "postgresql+psycopg://"), pool_size=16)
api = Flask(__name__)


@api.post("/counts/<int:row>/<how>")
def count(row: int, how: str) -> dict[str, int]:
    if how == "waiting":
        time.sleep(ENDPOINT_S)
    until_s = time.thread_time() + (ENDPOINT_S if how == "computing" else 0)
    while time.thread_time() < until_s:
        pass
    with engine.begin() as db:
        add = text("UPDATE counts SET count = count + 1 WHERE id = :id RETURNING count")
        return {"count": db.scalar(add, {"id": row})}


def joined() -> Any:
    return Join(api, engine=engine, secret=os.environ["RAYTX_SECRET"])
