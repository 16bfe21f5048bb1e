"""The cinema with a web app as its till, and with season tickets, written against commit 24ec799 (release 0.5.0).

It stays as it is, because the data in the folder `0.5.0-24ec799` was made with it.
"""

import os
import threading
from contextlib import closing, contextmanager
from dataclasses import asdict
from wsgiref.simple_server import make_server

import flask
import psycopg
import sqlalchemy

from raytx import App, Call, Flow, Tx, Web, WebService
from raytx_web import Join
from release import cinema, invoicing


class Till(WebService):
    name, secret = "till", "whsec_" + "A" * 32

    def transact_sell(self, web: Web, sale: cinema.Sale) -> str:
        return web.post("/sales", json=asdict(sale)).text


class Printer(invoicing.Collector):
    name = "printer"

    async def prepare_charge(self, call: Call, invoice: int) -> int:
        if "ARENA_PRINTER_IS_DOWN" in os.environ:
            raise ConnectionError("503")
        return invoice


async def season(tx: Tx, member: invoicing.Member) -> list[int]:
    first = await tx.step("collector.charge", await tx.step("invoices.next", member))
    return [first, await tx.step("printer.charge", await tx.step("invoices.next", member))]


@contextmanager
def till_site():
    """Serve the till's web app, and yield its address."""
    site = flask.Flask(__name__)
    engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(os.environ["RAYTX_TILL_URL"]))

    @site.post("/sales")
    def sell():
        with engine.begin() as db:
            db.execute(sqlalchemy.text("INSERT INTO sales VALUES (:guest, :cents)"), flask.request.json)
        return "{guest} paid {cents}".format(**flask.request.json)

    with closing(Join(site, engine=engine, secret=Till.secret)) as joined, make_server("127.0.0.1", 0, joined) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            engine.dispose()


services = [cinema.hall, Till(), Printer(), *invoicing.services]
app = App(services=services, flows=[
    Flow(name="buy", input=cinema.Visit, run=cinema.buy, services=services),
    Flow(name="invite", input=cinema.Visit, run=cinema.invite, services=services, events=[cinema.friend_comes]),
    Flow(name="season", input=invoicing.Member, run=season, services=services),
    Flow(name="sell", input=invoicing.Member, run=invoicing.sell, services=services)])
