"""The examples of the released manual that work with databases, web apps and other programs."""

import os
import re
import sqlite3
from contextlib import closing

from pydantic import RootModel
from redis import Redis
from starlette.testclient import TestClient

from brokers import BAD_MESSAGES, DECLINED_MINOR, message, outcomes, redis_server, script, shop
from databases.banks import sql
from integration.user_programs import run
from polling import until
from programs.releases import MANUAL
from raytx import App, Flow, connect
from tests import kitchen_app
from tests.served_apps import served

# An `HttpService` keeps its connections until its process exits, so it gets a process of its own.
REDEEM = """
from raytx import connect

with connect("points", app="points:app", in_process=True) as client:
    handle = client.submit("redeem", {"customer": "ann", "amount": 300})
    print(handle.applied().answer().committed)
"""


def codes_of_two_orders(service, step, request):
    async def place(tx, _):
        await tx.step(step, request)

    flow = Flow(name="place", input=RootModel[int], run=place, services=[service])
    with connect("data", app=App(flows=[flow]), in_process=True) as client:
        return [client.submit(flow, flow.input(number)).outcome().code for number in range(2)]


def test_the_clients_of_the_airlines(load):
    trip = {"traveller": "ada", "there": "N7", "back": "S3"}
    place = load("place").place
    with connect("trip-data", app="my_trips:app", in_process=True) as client:
        assert place(client, "trip", trip, "first").committed
        assert place(client, "trip", trip | {"traveller": "bob"}, "second").code == "FULL"
        assert load("report").free_seats(client) == 8
        assert [one.key for one in load("my_trips").trips_of(client, "ada")] == ["first"]


def test_a_charge_from_the_web_reaches_the_index(load, examples):
    charge = {"card": "tok_1", "amount_minor": 5}
    with connect("pay-data", app="cards:app", in_process=True):
        with TestClient(load("web").api) as web:
            assert web.put("/charges/first", json=charge).json() == {"paid": True, "code": ""}
        with closing(sqlite3.connect("index.sqlite")) as index, script("index_charges", examples):
            until(lambda: index.execute("SELECT name FROM sqlite_master").fetchall())
            rows = "SELECT key, card FROM charges"
            until(lambda: index.execute(rows).fetchall(), [("first", "tok_1")])


def test_the_http_api_serves_an_outcome(load):
    with connect("shop-data", app="raytx.actors.shop:app", in_process=True):
        load("order")
        with TestClient(load("shop_server").api, base_url="http://shop.example") as web:
            assert web.get("/v1/transactions?key=order-2").json()["code"] == "OUT_OF_STOCK"


def test_the_food_order_is_accepted(server, examples, monkeypatch):
    server.sql(re.search(r"CREATE TABLE orders \(id text PRIMARY KEY, cents.*", MANUAL.text)[0])
    monkeypatch.setenv("RAYTX_ORDERS_URL", server.url)
    for name in ("URL", "BASE_URL", "SECRET"):
        # `served` sets these, and they are removed again after the test.
        monkeypatch.setenv(f"RAYTX_KITCHEN_{name}", "")
    with served("kitchen", server, kitchen_app):
        result, status = run(examples, "lunch.py")
    assert "'cents': 700" in result
    assert status == "COMMITTED"
    assert server.sql("SELECT state FROM orders") == "ACCEPTED"


def test_a_service_uses_the_engine_of_an_existing_app(server, load, monkeypatch):
    server.sql("CREATE TABLE members (name text PRIMARY KEY)")
    monkeypatch.setenv("DATABASE_URL", server.url.replace("postgresql:", "postgresql+psycopg:"))
    members = load("members_service").Members()
    assert codes_of_two_orders(members, "members.sign_up", "ann") == ["", "NAME_TAKEN"]
    members.engine.dispose()


def test_a_service_uses_mysql(mysql, load, monkeypatch):
    purses = "purses (owner char(3), balance int); INSERT INTO purses VALUES ('ann', 100)"
    sql(mysql.url, "DROP DATABASE IF EXISTS wallet; CREATE DATABASE wallet")
    sql(mysql.url, f"USE wallet; CREATE TABLE {purses}")
    monkeypatch.setenv("RAYTX_WALLET_URL", f"mysql://root@/wallet?unix_socket={mysql.socket}")
    wallet = load("wallet").Wallet()
    assert codes_of_two_orders(wallet, "wallet.debit", ("ann", 60)) == ["", "NO_FUNDS"]


def test_an_sql_service_uses_sqlalchemy(server, load, examples):
    sql(server.url, (examples / "stock.sql").read_text())
    with connect(server.url, app="orm_warehouse:app", in_process=True) as client:
        sales = [client.submit("sale", {"sku": "lamp", "quantity": 2}).outcome() for _ in range(2)]
    assert [sale.code for sale in sales] == ["", "OUT_OF_STOCK"]


def test_points_are_redeemed_at_the_node_participant(user, examples, monkeypatch):
    secret = "whsec_" + "A" * 32
    monkeypatch.setenv("RAYTX_LOYALTY_SECRET", secret)
    port = user.shell.new_port()
    (examples / "points.py").write_text(MANUAL.examples["points"].replace("8700", port))
    participant = MANUAL.root / "docs/examples/loyalty.mjs"
    user.shell.run(f"LOYALTY_SECRETS={secret} node {participant} {port} points.ledger &")
    assert run(examples, "-c", REDEEM) == ["True"]
    assert "ann" in (examples / "points.ledger").read_text()


def test_orders_come_from_a_stream_and_go_to_another(tmp_path, monkeypatch):
    with (
        redis_server(tmp_path, monkeypatch),
        shop(tmp_path, monkeypatch, manual=MANUAL) as client,
        Redis.from_url(os.environ["REDIS_URL"]) as redis,
    ):
        redis.xgroup_create("orders", "shop", id="0", mkstream=True)
        for body in (message(1), message(1), message(2, DECLINED_MINOR), BAD_MESSAGES[0]):
            redis.xadd("orders", {"body": body})
        with script("from_redis", tmp_path), script("feed_to_redis", tmp_path):
            until(lambda: outcomes(client), {"1": "", "2": "DECLINED"})
            until(lambda: [fields[b"order"] for _, fields in redis.xrange("placed")], [b"1"])
            until(lambda: redis.xlen("orders.dead"), 1)
