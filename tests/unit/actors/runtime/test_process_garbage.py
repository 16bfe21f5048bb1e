"""HTTP clients and database drivers leave reference cycles, which must be collected promptly."""

import gc

import pytest

from raytx import Call, DatabaseService, SerializableService, Service, State
from raytx.actors.runtime.process import ServiceProcess


class Carrier(Service):
    name = "carrier"

    def perform_fetch(self, call: Call, parcel: str) -> None: ...


class Rates(Service):
    name = "rates"

    async def query_rate(self, call: Call, currency: str) -> int: ...


class Quotes(Service):
    name = "quotes"

    async def ask_quote(self, sku: str) -> int: ...

    def perform_quote(self, state: State, sku: str, answer: int) -> None: ...


class Store(DatabaseService):
    name = "store"
    url = "postgresql:///shop"

    def transact_take(self, db, sku: str) -> None: ...


class Stock(SerializableService):
    name = "stock"

    def transact_take(self, state: State, sku: str) -> None: ...


@pytest.mark.parametrize(
    ("kind", "is_tuned"),
    [(Carrier, False), (Rates, False), (Quotes, False), (Store, False), (Stock, True)],
)
def test_only_a_process_without_providers_and_databases_collects_rarely(
    monkeypatch, kind, is_tuned
):
    thresholds = []
    monkeypatch.setattr(gc, "collect", int)
    monkeypatch.setattr(gc, "freeze", int)
    monkeypatch.setattr(gc, "set_threshold", lambda *given: thresholds.append(given))
    process = ServiceProcess()
    process.load_operations(kind())
    process.start_serving()
    assert bool(thresholds) == is_tuned
