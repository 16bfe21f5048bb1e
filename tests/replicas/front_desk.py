"""The web apps of the stories, for gunicorn: two shops that place orders, and a bank."""

import logging
import os

import flask
import sqlalchemy

import raytx
from raytx_web import Join

# An order waits while the replicas are stopped for a new data format.
START_S_MAX = 120


def shop():
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
    app = flask.Flask("shop")
    client = raytx.connect(os.environ["DESK_URL"], start=False, lazy=True)

    @app.post("/orders/<int:number>")
    def order(number):
        try:
            started = client.start("checkout", {"number": number}, key=str(number))
            return started.answer(START_S_MAX), 202
        except raytx.IndefiniteError as error:
            return str(error), 503

    app.get("/version")(lambda: raytx.__version__)
    return app


def till():
    """Answer with the outcome of an order of `rollout_shop.py`."""
    app = flask.Flask("till")
    client = raytx.connect(os.environ["RAYTX_DATA"], start=False)

    @app.post("/orders/<name>")
    def order(name):
        return str(client.submit("buy", {"name": name}, key=name).outcome(START_S_MAX).status)

    app.get("/version")(lambda: raytx.__version__)
    return app


def bank():
    app = flask.Flask("bank")
    engine = sqlalchemy.create_engine(os.environ["BANK_URL"])

    @app.post("/entries")
    def enter():
        with engine.begin() as db:
            db.execute(sqlalchemy.text("INSERT INTO entries VALUES (:number)"), flask.request.json)
        return {}, 201

    app.get("/version")(lambda: raytx.__version__)
    return Join(app, engine=engine, secret=os.environ["RAYTX_BANK_SECRET"])
