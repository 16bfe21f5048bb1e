"""Random pairs of flows give a serial result, by default or once they follow raytx's advice.

A program reads two customers, and changes one of them if it likes what it has seen. Both programs
of a pair read before either writes, unless a lock keeps one of them waiting.
"""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count, permutations, product

import psycopg
import pytest
from psycopg import Connection
from pydantic import BaseModel

from databases.dialects import new_database, sql
from polling import WAIT_S, until
from raytx import App, DatabaseService, DefiniteError, Flow, SerializableService, State, Tx, connect

PAIRS = 8
SCHEMA = """CREATE TABLE customers (id int PRIMARY KEY, count int NOT NULL DEFAULT 0);
INSERT INTO customers SELECT generate_series(0, 999);
CREATE TABLE orders (customer int); CREATE INDEX ON orders (customer)"""
# A customer's count is either a column or a number of rows, which cannot be locked themselves.
READS = {
    False: "SELECT count FROM customers WHERE id = {}",
    True: "SELECT count(*) FROM orders WHERE customer = {}",
}
WRITES = {
    False: "UPDATE customers SET count = count + 1 WHERE id = {}",
    True: "INSERT INTO orders VALUES ({})",
}
ROW_LOCK = "SELECT FROM customers WHERE id = {} FOR UPDATE"
ADVISORY_LOCK = "SELECT pg_advisory_xact_lock({})"
WAITERS = "SELECT count(*) FROM pg_locks WHERE NOT granted"


class Customer(BaseModel, frozen=True):
    store: str
    id: int
    has_rows: bool
    lock: str

    def read(self, db: Connection) -> int:
        db.execute(self.lock.format(self.id))
        return db.execute(READS[self.has_rows].format(self.id)).fetchone()[0]

    def write(self, db: Connection) -> None:
        db.execute(self.lock.format(self.id))
        db.execute(WRITES[self.has_rows].format(self.id))


class Program(BaseModel, frozen=True):
    reads: tuple[Customer, ...]
    writes: Customer


class Tables(DatabaseService):
    def __init__(self, name, url, level):
        self.name = name
        self.transaction_isolation = level
        super().__init__(url)

    def transact_read(self, db: Connection, customer: Customer) -> int:
        return customer.read(db)

    def transact_write(self, db: Connection, customer: Customer) -> None:
        customer.write(db)

    def transact_meet(self, db: Connection, customer: Customer) -> None:
        self.meet()


class Counts(SerializableService):
    name = "west"

    def transact_read(self, state: State, customer: Customer) -> int:
        return state.get(str(customer.id), 0)

    def transact_write(self, state: State, customer: Customer) -> None:
        state[str(customer.id)] = state.get(str(customer.id), 0) + 1


async def run(tx: Tx, program: Program) -> list[int]:
    seen = [await tx.step(f"{customer.store}.read", customer) for customer in program.reads]
    await tx.step("east.meet", program.writes)
    if not any(seen):
        await tx.step(f"{program.writes.store}.write", program.writes)
    return seen


class Pairs(ExitStack):
    """Runs pairs as a user would, who sets the level and adds locks only when raytx says so."""

    def __init__(self, server, folder, layout, lock):
        super().__init__()
        self.url = new_database(server, SCHEMA)
        self.west_url = new_database(server, SCHEMA) if layout == "two databases" else self.url
        self.folder = folder
        self.layout = layout
        self.lock = lock
        self.level = None
        self.arrivals = threading.Semaphore(0)
        self.may_write = threading.Event()
        self.ids = count()
        try:
            self.start()
        except DefiniteError as error:
            self.follow(error.message)

    def start(self):
        east = Tables("east", self.url, self.level)
        east.meet = self.meet
        west = Counts() if self.layout == "state" else Tables("west", self.west_url, self.level)
        services = [east] if self.layout == "one store" else [east, west]
        app = App(
            flows=[
                Flow(
                    name="run",
                    input=Program,
                    run=run,
                    services=services,
                    deadline_ms=WAIT_S * 1_000,
                )
            ]
        )
        self.client = self.enter_context(connect(self.folder, app=app, in_process=True))

    def follow(self, advice):
        assert self.level is None, advice
        assert "transaction_isolation" in advice
        assert '"READ COMMITTED"' in advice
        self.level = "READ COMMITTED"
        if "need locks" in advice:
            self.lock = self.lock or ROW_LOCK
        self.close()
        self.start()

    def meet(self):
        self.arrivals.release()
        assert self.may_write.wait(WAIT_S)

    def draw(self, rng, *, may_deadlock):
        stores = ["east", "east" if self.layout == "one store" else "west"]
        both = [
            Customer(store=one, id=next(self.ids), has_rows=rng.random() < 0.6, lock=self.lock)
            for one in stores
        ]
        reads = [rng.sample(both, rng.choice([1, 2])) if may_deadlock else both for _ in range(2)]
        return [Program(reads=customers, writes=rng.choice(both)) for customers in reads]

    def in_raytx(self, program):
        outcome = self.client.submit("run", program).outcome(WAIT_S)
        return outcome.value if outcome.committed else outcome.message

    def outside(self, program):
        with psycopg.connect(self.url) as db:
            seen = [customer.read(db) for customer in program.reads]
            self.meet()
            if not any(seen):
                program.writes.write(db)
        return seen

    def results_of(self, programs, runners):
        self.may_write.clear()
        self.arrivals = threading.Semaphore(0)
        with ThreadPoolExecutor() as threads:
            results = []
            for runner, program in zip(runners, programs, strict=True):
                results.append(threads.submit(runner, program))
                until(
                    lambda: (
                        self.arrivals.acquire(timeout=0.01)
                        or results[-1].done()
                        or sql(self.url, WAITERS)
                    )
                )
            self.may_write.set()
        return [result.result() for result in results]


def is_serial(programs, results):
    def results_in(order):
        written = []
        found = {}
        for at in order:
            found[at] = [written.count(customer) for customer in programs[at].reads]
            written += [] if any(found[at]) else [programs[at].writes]
        return [found[at] for at in range(len(programs))]

    return results in map(results_in, permutations(range(len(programs))))


def test_a_write_skew_is_not_serial():
    one, other = (Customer(store="east", id=n, has_rows=False, lock="") for n in range(2))
    programs = [Program(reads=[one], writes=other), Program(reads=[other], writes=one)]
    assert [is_serial(programs, results) for results in ([[0], [0]], [[0], [1]], [[1], [0]])] == [
        False,
        True,
        True,
    ]


@pytest.mark.parametrize(
    ("layout", "lock"),
    list(
        product(
            ["one store", "two databases", "two services", "state"], ["", ROW_LOCK, ADVISORY_LOCK]
        )
    ),
)
def test_two_flows_give_a_serial_result(server, tmp_path, layout, lock):
    rng = random.Random(f"{layout} {lock}")
    with Pairs(server, tmp_path, layout, lock) as pairs:
        for _ in range(PAIRS):
            check_pair(pairs, rng, [pairs.in_raytx] * 2)
        assert (pairs.level is None) == (layout == "one store" and not lock)


@pytest.mark.parametrize("lock", [ROW_LOCK, ADVISORY_LOCK])
def test_a_flow_with_locks_is_serial_beside_a_writer_at_read_committed(server, tmp_path, lock):
    rng = random.Random(lock)
    with Pairs(server, tmp_path, "one store", lock) as pairs:
        for _ in range(PAIRS):
            check_pair(pairs, rng, [pairs.outside, pairs.in_raytx])


def check_pair(pairs, rng, runners):
    programs = pairs.draw(rng, may_deadlock=pairs.outside not in runners)
    results = pairs.results_of(programs, runners)
    if refusal := next((result for result in results if isinstance(result, str)), None):
        pairs.follow(refusal)
    else:
        assert is_serial(programs, results), (programs, results)
