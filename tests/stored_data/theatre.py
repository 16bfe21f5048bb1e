"""An app whose flows hold seats and drinks while they wait, and fall back when they are refused."""

from __future__ import annotations

from contextlib import closing, contextmanager
from datetime import timedelta
from typing import override

from pydantic import BaseModel

from polling import WAIT_S
from raytx import (
    App,
    Event,
    Flow,
    Refused,
    SerializableService,
    Service,
    ServiceAudit,
    State,
    StepError,
    Tx,
    connect,
)
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.stored_state.store_reader import SnapshotState
from raytx.deploy.in_process import host
from raytx.storage.engines import place_at
from raytx.wire.messages import Kind


class Order(BaseModel):
    seat: str = "A1"
    guest: str = "ann"
    teas: int = 3


class Done(BaseModel):
    text: str = ""


class Hall(SerializableService):
    name = "hall"

    def transact_book(self, state: State, order: Order) -> Done | Refused:
        if order.seat in state:
            return Refused("TAKEN", f"{order.seat} is taken")
        state[order.seat] = order.guest
        return Done(text=order.seat)

    def transact_sell(self, state: State, order: Order) -> Done:
        state.take("tea", order.teas)
        return Done()

    def transact_restock(self, state: State, order: Order) -> Done:
        state.add("tea", order.teas)
        return Done()

    @override
    def audit(self, state, rows, *, purged: bool = False) -> ServiceAudit:
        booked = sum((row.operation, row.state) == ("book", "COMMITTED") for row in rows)
        seats = sum(key[0].isupper() for key in state)
        return ServiceAudit({}, [] if purged or booked == seats else [f"{seats} != {booked}"])


class Cards(Service):
    name = "cards"

    def prepare_charge(self, state: State, order: Order) -> Done:
        return Done()

    def commit_charge(self, state: State, order: Order, result: Done) -> None: ...

    def rollback_charge(self, state: State, order: Order, result: Done) -> None: ...


hall = Hall()
cards = Cards()
paid = Event("paid", Done)
DAY = timedelta(days=1)


async def reserve(tx: Tx, order: Order) -> Done:
    try:
        seat, _ = await tx.gather(
            tx.step(hall.transact_book, order, name="seat"),
            tx.step(hall.transact_sell, order, name="tea"),
        )
    except StepError:
        standing = Order(seat=f"Standing {order.guest}", guest=order.guest)
        seat = await tx.step(hall.transact_book, standing, name="standing")
    await tx.wait(paid, timeout=DAY)
    return seat


async def deliver(tx: Tx, order: Order) -> None:
    await tx.step(hall.transact_restock, order, name="restock")
    await tx.wait(paid, timeout=DAY)


async def restock(tx: Tx, order: Order) -> None:
    await tx.step(hall.transact_restock, order, name="restock")


async def book(tx: Tx, order: Order) -> None:
    await tx.step(hall.transact_book, order, name="seat")


async def pay_later(tx: Tx, order: Order) -> None:
    await tx.step(hall.transact_book, order, name="seat")
    await tx.wait(paid, timeout=DAY)
    await tx.step(hall.transact_restock, order, name="restock")
    await tx.step(cards.prepare_charge, order, name="charge")


def app_with(service=hall, **functions) -> App:
    runs = {run.__name__: run for run in (reserve, deliver, restock, book, pay_later)} | functions
    flows = [
        Flow(name=name, input=Order, run=run, services=[hall, cards], events=[paid])
        for name, run in runs.items()
    ]
    return App(services=[service, cards], flows=flows)


app = app_with()


def start(data, of: App = app):
    return connect(data, app=of, in_process=True)


def run(client, flow: str, **order):
    return client.submit(flow, order).applied().answer(WAIT_S)


def asleep(client, flow: str, key: str, **order) -> str:
    return client.submit(flow, order, key=key).waiting().answer(WAIT_S).transaction


def pay(client, key: str):
    client.signal(paid, Done(), key=key).answer(WAIT_S)
    return client.lookup(key=key).applied().answer(WAIT_S)


def state_of(data) -> dict:
    with closing(place_at(data).read_service("hall")) as store:
        return dict(SnapshotState(store))


def lock_rows(data) -> list[str]:
    with closing(place_at(data).read_service("hall")) as store:
        return sorted(step for (step,) in store.rows(f"SELECT step FROM {store.prefix}locks"))


@contextmanager
def losing(monkeypatch, is_lost):
    """Keep the chosen commands from reaching their service, and stop without waiting for them."""
    run_round = RoundRunner.run

    def lose(self, works, *arguments, **options):
        kept = [one for one in works if not is_lost(one.command)]
        return run_round(self, kept, *arguments, **options)

    with monkeypatch.context() as patched:
        patched.setattr(RoundRunner, "run", lose)
        patched.setattr(host, "FINISH_S_MAX", 0)
        yield


def commit_without_applying(data, monkeypatch, flow: str, **order) -> str:
    """Leave a stopped deployment with a commit whose votes are only in the log."""
    with losing(monkeypatch, lambda command: command.kind is Kind.COMMIT), start(data) as client:
        outcome = client.submit(flow, order, key="unapplied").outcome()
        assert outcome.committed
        client.deployment.stop()
    return outcome.transaction
