"""Customers of the manual's shop, and a bookkeeper who checks what they were told without raytx."""

import time
from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import count
from typing import override

import psycopg

from polling import until
from providers.shop_provider import ShopProvider

LAMPS = 100_000
CENTS = 4_000
KINDS = ("kept", "paid", "refunded", "cancelled", "declined", "soldout", "lapsed")
REFUSALS = {"declined": "DECLINED", "soldout": "OUT_OF_STOCK"}
# An overloaded machine may abort any request. The books must then show that it had no effect.
TOO_SLOW = "E_TIMEOUT"
PAUSE_S = 0.5


class WatchedProvider(ShopProvider):
    """Each instance calls it under a path of its own, and each order has a card of its own name.

    Attributes:
        callers: by path and card, the instance that first sent each idempotency key.
    """

    request_queue_size = 256

    def __init__(self):
        self.callers = defaultdict(dict)
        super().__init__()

    @override
    def answer(self, path, key, body):
        _, instance, action = path.split("/")
        path = f"/{action}"
        with self._lock:
            hold = self.holds.get(body.get("reference"))
            card = hold.card if hold else body.get("card", "")
            self.callers[path, card].setdefault(key, instance)
        if (path, card.partition("-")[0]) in {("/holds", "declined"), ("/captures", "lapsed")}:
            return 402
        return super().answer(path, key, body)

    def callers_of(self, path, card):
        with self._lock:
            return list(self.callers[path, card].values())


@dataclass
class Told:
    """An order as its customer knows it from the shop's answers."""

    status: str = "RESERVED"
    refunded: int = 0


class Customers:
    def __init__(self, http, web_urls):
        self.orders = {}
        self.answers = []
        self._http = http
        self._web_urls = web_urls
        self._numbers = count()
        self._requests = count()

    def visit(self):
        time.sleep(PAUSE_S)
        number = next(self._numbers)
        kind = KINDS[number % len(KINDS)]
        name = f"{kind}-{number}"
        if not self.place(name):
            return
        order = self.orders[name]
        if kind == "cancelled" and self._post("/cancels", id=name):
            order.status = "CANCELLED"
        if kind in {"paid", "refunded", "lapsed"}:
            assert self._post("/captures", id=name)
            order.status = "UNPAID" if kind == "lapsed" else "PAID"
            until(
                lambda: self._http.get(self._url(f"/orders/{name}")).json()["status"], order.status
            )
        if kind == "refunded" and self._post("/refunds", id=name, cents=1_500):
            order.refunded = 1_500
            self._post("/refunds", "TOO_MUCH", key="2", id=name, cents=3_000)

    def place(self, name):
        kind = name.partition("-")[0]
        sku = "vase" if kind == "soldout" else "lamp"
        purchase = {"id": name, "sku": sku, "card": name, "email": "ada@example.com"}
        is_placed = self._post("/orders", REFUSALS.get(kind, "OK"), **purchase)
        if is_placed:
            self.orders[name] = Told()
        return is_placed

    def _post(self, path, expected="OK", key="1", **body):
        """Repeat a request while it gets 503, as the guide asks. Return True on success."""

        def answered():
            response = self._http.post(self._url(path), json=body, headers={"Idempotency-Key": key})
            return response.status_code != 503 and response

        response = until(answered)
        answer = "OK" if response.is_success else response.json()["detail"]
        self.answers.append((path, answer))
        assert answer in {expected, TOO_SLOW}, (path, body, answer)
        return response.is_success

    def leave_first_server(self):
        self._web_urls = self._web_urls[1:]

    def _url(self, path):
        urls = self._web_urls
        return urls[next(self._requests) % len(urls)] + path


def mistakes(orders, url, provider):
    """Return the entries in which each book differs from the customers' orders."""
    due = _due(orders)
    found = _found(orders, url, provider)
    differences = {book: (due[book] - found[book], found[book] - due[book]) for book in due}
    return {book: pair for book, pair in differences.items() if any(pair)}


def _due(orders):
    at_provider = {"RESERVED": "held", "UNPAID": "held", "PAID": "captured"}
    sold = {name: told for name, told in orders.items() if told.status != "CANCELLED"}
    return {
        "stock": Counter([("lamp", LAMPS - len(sold)), ("vase", 0)]),
        "orders": Counter((name, CENTS, one.status, one.refunded) for name, one in orders.items()),
        "money": Counter(
            (name, at_provider[told.status], CENTS - told.refunded) for name, told in sold.items()
        ),
        "voids": Counter(orders.keys() - sold.keys()),
        "mails": Counter(f"Thanks for order {name}" for name in orders),
    }


def _found(orders, url, provider):
    with psycopg.connect(url) as db:
        return {
            "stock": Counter(db.execute("SELECT sku, stock FROM products")),
            "orders": Counter(db.execute("SELECT id, cents, status, refunded FROM orders")),
            "money": Counter(hold for hold in provider.books() if hold[1] != "voided"),
            # Only the rollback of a refused order may void twice.
            "voids": Counter({name: len(provider.callers_of("/voids", name)) for name in orders}),
            "mails": Counter(provider.mails),
        }
