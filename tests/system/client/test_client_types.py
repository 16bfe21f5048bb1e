"""A type checker follows a flow's types from `submit` and `signal` to the outcome."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from mypy import api

ROOT = Path(__file__).resolve().parents[3]
PROGRAM = """
from datetime import timedelta
from pydantic import BaseModel
from raytx import Call, Client, Event, Flow, Handle, Outcome, Refused, Saga, Service, State, Tx

class Order(BaseModel): ...
class Verdict(BaseModel): ...
class Placed(BaseModel):
    tracking: str

async def place(tx: Tx, order: Order) -> Placed:
    return Placed(tracking="1")

flow = Flow(name="place", input=Order, run=place, services=[])
approval = Event("approval", Verdict)

class Orders(Service):
    def query_mine(self, state: State, request: Order) -> Placed | Refused:
        return Placed(tracking="1")

    def query_count(self, state: State, seat: str) -> int | Refused:
        return 1

    def transact_book(self, state: State, seat: str) -> str | Refused:
        return seat

    async def prepare_pay(self, call: Call, cents: list[int]) -> int | Refused:
        return 1

    async def query_score(self, call: Call, card: str) -> float | Refused:
        return 1.0

    def query_total(self, db: object) -> int:
        return 1

agreed, note, ping = Event("agreed", bool), Event("note", str | None), Event("ping", None)

async def plain(tx: Tx, client: Client, orders: Orders) -> None:
    (await tx.step(orders.transact_book, "12A")).upper()
    (await tx.step(orders.prepare_pay, [1])).bit_length()
    (await client.query(orders.query_count, "12A")).bit_length()
    is_agreed: bool = await tx.wait(agreed)
    client.signal(note, "late", key="k")
    client.signal(ping, key="k")

    (await tx.step(orders.query_count, "12A")).bit_length()
    (await tx.step(orders.query_score, "visa")).hex()
    (await tx.step(orders.query_total)).bit_length()

    await tx.step(orders.query_count, 12)  # wrong
    await tx.step(orders.query_count)  # wrong
    await tx.step(orders.query_total, 12)  # wrong
    (await tx.step(orders.query_score, "visa")).upper()  # wrong
    await tx.step(orders.transact_book, 12)  # wrong
    await tx.step(orders.prepare_pay, ["1"])  # wrong
    (await tx.step(orders.prepare_pay, [1])).upper()  # wrong
    (await tx.wait(note)).upper()  # wrong
    client.signal(agreed, "yes", key="k")  # wrong
    client.query(orders.query_count, 12)  # wrong

async def use(client: Client, saga: Saga) -> None:
    handle: Handle[Placed] = client.submit(flow, Order(), deadline_ms=timedelta(hours=1))
    outcome: Outcome[Placed] = await client.submit(flow, {}, wait_ms=timedelta(seconds=1))
    transaction: str = await client.signal(approval, Verdict(), key="k")
    untyped: Handle = client.submit(saga, Verdict())
    client.submit("place", Order()).outcome().value.anything
    client.signal("approval", {}, transaction=transaction)
    placed: Placed = await client.query(Orders().query_mine, Order())
    client.query("orders", "mine").answer().anything
    client.snapshot({"typed": (Orders().query_mine, Order()), "plain": ("orders", "mine")})

    client.query(Orders().query_mine, Verdict())  # wrong
    client.query(Orders().query_mine, Order()).answer().label  # wrong
    client.submit(flow, Verdict())  # wrong
    client.signal(approval, Order(), key="k")  # wrong
    client.submit(flow, Order()).outcome().value.label  # wrong
    other: Handle[Order] = client.submit(flow, Order())  # wrong
    (await handle.applied()).value.label  # wrong
    (await handle.cancel()).value.label  # wrong
    number: int = handle.accepted().answer()  # wrong
    (await handle.waiting()).event  # wrong
"""


def test_mypy_finds_exactly_the_wrong_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    report, _, _ = api.run(["--config-file=tests/mypy_for_apps.ini", str(program)])
    found = {int(line) for line in re.findall(r"program\.py:(\d+): error", report)}
    lines = enumerate(PROGRAM.splitlines(), start=1)
    assert found == {number for number, line in lines if line.endswith("# wrong")}, report
