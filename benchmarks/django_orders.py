"""One run of `benchmarks.workers`, with a Django handler that books an order of twelve lines.

This file also runs against older checkouts, whose own `benchmarks` package it then imports.
"""

import os
import sys
import time
from pathlib import Path
from typing import Any, Final

import django
import msgspec
from django.conf import settings
from django.db import connection, models, transaction
from psycopg.conninfo import conninfo_to_dict
from pydantic import RootModel

from benchmarks.run_plan import Measured, Plan
from raytx import App, DjangoService, Flow, Tx, connect

LINES: Final = 12
_TIMED_CALLS: Final = 20
Order = RootModel[int]

_options = conninfo_to_dict(os.environ["ORDERS_URL"])
_database = {"ENGINE": "django.db.backends.postgresql", "NAME": _options.pop("dbname")}
settings.configure(DATABASES={"default": _database | {"OPTIONS": _options}})
django.setup()


class Line(models.Model):  # type: ignore[misc]  # noqa: DJ008 - never shown
    order = models.IntegerField(db_index=True)
    price = models.DecimalField(max_digits=9, decimal_places=2)

    class Meta:
        app_label = "shop"


def book(order: int) -> None:
    for price in range(LINES):
        line = Line.objects.create(order=order, price=price)
        total = Line.objects.filter(order=order).aggregate(total=models.Sum("price"))["total"]
        Line.objects.filter(pk=line.pk).update(price=models.F("price") - total / 100)


class Orders(DjangoService):
    name = "orders"
    workers = int(os.environ["ORDERS_WORKERS"])

    def transact_book(self, _db: Any, order: int) -> None:
        book(order)


async def place(tx: Tx, order: Order) -> None:
    await tx.step("orders.book", order.root)


services = [Orders()]
flow = Flow(name="order", input=Order, run=place, services=services)
app = App(services, [flow])


def handler_cpu_ms() -> float:
    """Time the handler without raytx."""
    with transaction.atomic():
        began_s = time.process_time()
        for order in range(_TIMED_CALLS):
            book(order)
        transaction.set_rollback(True)
    return (time.process_time() - began_s) * 1_000 / _TIMED_CALLS


def run(plan: Plan, share: float) -> Measured:
    # ruff: noqa: PLC0415 - the actors import this module too
    from benchmarks.many_cores import throttled
    from benchmarks.orders import place_all, summarize
    from raytx.loadgen.workloads.workload import Work

    with connection.schema_editor() as editor:
        editor.create_model(Line)
    handler_ms = handler_cpu_ms()
    inputs: list[Any] = [Order(number) for number in range(plan.warm_up + plan.orders)]
    works = [Work(0, "order", str(order.root), order) for order in inputs]
    with connect("data", app="django_orders:app", in_process=False) as client:
        place_all(client, works[: plan.warm_up], plan.concurrency)
        with throttled([status["pid"] for status in client.deployment.statuses()], share):
            measured = summarize(place_all(client, works[plan.warm_up :], plan.concurrency), {})
    measured.figures["handler_cpu_ms"] = handler_ms
    measured.require(Line.objects.count() == LINES * len(works), "not every order committed once")
    return measured


def main() -> None:
    measured = run(msgspec.json.decode(sys.argv[1], type=Plan), float(sys.argv[2]))
    Path("result.json").write_bytes(msgspec.json.encode(measured))
