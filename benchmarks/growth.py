"""Measure how the cost of one flow grows with its size.

Each case runs at a usual size and at ten times that size, in turns. Every run has a new process,
in which raytx runs in the in-process mode. The figures are that process's CPU time, or the growth
of its peak memory, so other work on the machine hardly changes them.
"""

import argparse
import multiprocessing
import resource
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

from psycopg import Connection
from pydantic import BaseModel

from benchmarks.paired_runs import Figures, compare, parser_for, say
from raytx import (
    Abort,
    App,
    BatchResult,
    Call,
    DatabaseService,
    Event,
    Flow,
    Service,
    TransactionQuery,
    Tx,
    connect,
)
from raytx.testing.postgres_server import PostgresServer

DEADLINE_MS: Final = 600_000
WARM_UP_SIZE: Final = 10
# A process that uses less CPU time in a quarter of a second counts as idle.
IDLE_CPU_S: Final = 0.005
added = Event("added", int)


class Size(BaseModel):
    count: int
    aborts: bool = False


class Line(BaseModel):
    sku: str
    quantity: int
    cents: int


class Invoice(BaseModel):
    lines: list[Line]


class Mailing(BaseModel):
    addresses: list[str]


class Store(DatabaseService):
    name = "store"

    def prepare_take(self, db: Connection, number: int) -> None:
        db.execute("SELECT %s", [number])

    def commit_take(self, db: Connection, number: int, _result: None) -> None:
        db.execute("SELECT %s", [number])

    def rollback_take(self, db: Connection, number: int, _result: None) -> None:
        db.execute("SELECT %s", [number])


class Mail(Service):
    name = "mail"
    keys_kept_ms = 86_400_000

    async def perform_send(self, _call: Call, _number: int) -> None: ...


store = Store()
mail = Mail()


@Flow.define(services=[store])
async def take(tx: Tx, size: Size) -> None:
    for number in range(size.count):
        await tx.step(store.prepare_take, number)
    if size.aborts:
        raise Abort("CHANGED_MIND")


@Flow.define(services=[mail])
async def announce(tx: Tx, size: Size) -> None:
    for number in range(size.count):
        tx.after_commit(mail.perform_send, number)


@Flow.define(services=[mail], events=[added])
async def collect(tx: Tx, size: Size) -> None:
    for _ in range(size.count):
        await tx.receive(added, timeout=timedelta(days=1))


@Flow.define(services=[mail])
async def bill(tx: Tx, invoice: Invoice) -> None:
    tx.after_commit(mail.perform_send, len(invoice.lines))


@Flow.define(services=[mail])
async def circulate(tx: Tx, mailing: Mailing) -> None:
    tx.after_commit(mail.perform_send, len(mailing.addresses))


@Flow.define(services=[mail])
async def remind(tx: Tx, size: Size) -> None:
    tx.after_commit(mail.perform_send, size.count)


@Flow.define(services=[])
async def total(_tx: Tx, result: BatchResult) -> int:
    return result.committed


@Flow.define(services=[])
async def remind_all(tx: Tx, size: Size) -> None:
    inputs = {f"{size.count}/{number}": Size(count=number) for number in range(size.count)}
    tx.start_all(remind, inputs, key=f"total/{size.count}", then=total)


app = App(flows=[take, announce, collect, bill, circulate, remind, total, remind_all])


def direct_steps(client: Any, count: int, *, aborts: bool = False) -> None:
    handle = client.submit(take, Size(count=count, aborts=aborts), deadline_ms=DEADLINE_MS)
    assert handle.outcome().committed != aborts


def after_commit_steps(client: Any, count: int) -> None:
    assert client.submit(announce, Size(count=count), deadline_ms=DEADLINE_MS).outcome().committed


def events(client: Any, count: int) -> None:
    """Send each event once the flow sleeps, so that every event costs a wake."""
    key = f"events-{count}"
    handle = client.submit(collect, Size(count=count), key=key)
    for number in range(count):
        handle.waiting()
        client.signal(added, number, key=key, item=str(number)).answer()
    assert handle.outcome().committed


def batch(client: Any, count: int) -> None:
    """Run a batch to its end. A parked transaction fails the run."""
    assert client.submit(remind_all, Size(count=count)).outcome().committed
    while not client.transactions(TransactionQuery(key=f"total/{count}")).answer():
        assert not client.transactions(TransactionQuery(parked=True)).answer()
        time.sleep(0.5)
    assert client.lookup(key=f"total/{count}").outcome().value == count


def invoice_of(count: int) -> Invoice:
    """Return an input that has about 40 bytes for each line."""
    return Invoice(lines=[Line(sku=f"sku-{n:09}", quantity=1, cents=1999) for n in range(count)])


def mailing_of(count: int) -> Mailing:
    """Return an input that has 25 bytes for each address."""
    return Mailing(addresses=[f"{number:011}@shop.example" for number in range(count)])


def submit_input(flow: Any, client: Any, data: BaseModel) -> None:
    assert client.submit(flow, data, deadline_ms=DEADLINE_MS).outcome().committed


class Case(NamedTuple):
    run: Callable[[Any, Any], None]
    usual_size: int
    # Builds the argument of `run` from a size, before the measurement begins.
    prepare: Callable[[int], Any] = int


CASES: Final = {
    "direct": Case(direct_steps, 100),
    "undone": Case(partial(direct_steps, aborts=True), 100),
    "after_commit": Case(after_commit_steps, 100),
    "events": Case(events, 50),
    "input_of_texts": Case(partial(submit_input, circulate), 16_000, mailing_of),
    "input_of_models": Case(partial(submit_input, bill), 10_000, invoice_of),
    "batch": Case(batch, 10_000),
}


def measure(name: str, size: int, url: str, folder: str) -> Figures:
    """Run one case in this process, after a small run that loads all the code that it needs."""
    case = CASES[name]
    store.url = url
    with TemporaryDirectory(dir=folder) as data, connect(data, app=app, in_process=True) as client:
        case.run(client, case.prepare(WARM_UP_SIZE))
        _await_idle()
        argument = case.prepare(size)
        peak_mb = _peak_mb()
        began_s = time.process_time()
        case.run(client, argument)
        _await_idle()
        return {"CPU s": time.process_time() - began_s, "added MB": _peak_mb() - peak_mb}


def _await_idle() -> None:
    """Wait for the work that follows an outcome, such as the after-commit steps."""
    while True:
        before_s = time.process_time()
        time.sleep(0.25)
        if time.process_time() - before_s < IDLE_CPU_S:
            return


def _peak_mb() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def _in_new_process(name: str, size: int, server: PostgresServer, folder: str) -> Figures:
    database = f"run_{time.monotonic_ns()}"
    with Connection.connect(server.url, autocommit=True) as db:
        db.execute(f"CREATE DATABASE {database}".encode())
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(measure, name, size, server.url_of(database), folder).result()


def _arguments() -> argparse.Namespace:
    parser = parser_for(__doc__)
    parser.add_argument("cases", nargs="*", help=f"any of {', '.join(CASES)}; by default, all")
    return parser.parse_args()


def main() -> None:
    arguments = _arguments()
    with PostgresServer() as server:
        for name in arguments.cases or CASES:
            say(f"== {name}")
            usual = CASES[name].usual_size
            sides = {
                f"{size:,}": partial(_in_new_process, name, size, server, arguments.dir)
                for size in (10 * usual, usual)
            }
            compare(sides, arguments.pairs)


if __name__ == "__main__":
    main()
