"""SmallBank on one PostgreSQL server at SERIALIZABLE, through psycopg and a Unix socket.

The system `postgres` keeps the logic in the client, and uses prepared statements. A transaction
with only one statement is sent without BEGIN and COMMIT. The system `postgres-functions` calls one
PL/pgSQL function for each transaction.

Each connection has a client process of its own. Serialization failures are retried at once. Rows
are always locked in the same order, because each deadlock would cause a delay of
`deadlock_timeout`. Commits are synchronous, as they are by default. A transaction that writes
nothing does not wait for the disk.
"""

import multiprocessing
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple

import psycopg

from benchmarks import orders
from benchmarks.run_plan import Measured, Plan, System
from benchmarks.smallbank.app import NOT_COVERED, PENALTY_MINOR
from benchmarks.smallbank.workload import MIX, OPENING_MINOR, BankRequest, calls_of, check_run
from raytx.loadgen.clients.cpu_usage import CLIENT
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.workloads.workload import Answer
from raytx.testing.postgres_server import PostgresServer

# The possible results of a transaction.
ABORTED = -1
COMMITTED = 0
OVERDRAWN = 1
# The number of transactions that a client claims at a time.
CHUNK = 16
START_S_MAX = 120.0

# Leave free space in each page, so that an update adds no index entry and cannot conflict with
# readers of the index.
_TABLE = """
CREATE TABLE {name} (id integer PRIMARY KEY, balance bigint NOT NULL) WITH (fillfactor = 70);
INSERT INTO {name} SELECT id, {balance} FROM generate_series(0, {customers} - 1) AS id
"""
_TOTAL = "SELECT s.balance + c.balance FROM savings s JOIN checking c USING (id) WHERE id = $1"
_ADD = "UPDATE checking SET balance = balance + $2 WHERE id = $1"
_WITHDRAW = "UPDATE savings SET balance = balance - $2 WHERE id = $1 AND balance >= $2"
_EMPTY = "UPDATE savings SET balance = 0 WHERE id = $1"
_CHECKING = "SELECT balance FROM checking WHERE id = $1"
# The index scan locks both rows in the order of their ids.
_PAY = """UPDATE checking SET balance = balance + CASE id WHEN $1 THEN -$3 ELSE $3 END
WHERE id IN ($1, $2)"""
_MERGE = """UPDATE checking SET balance = CASE id WHEN $1 THEN 0 ELSE balance + $3 END
WHERE id IN ($1, $2)"""
_FUNCTION = """
CREATE FUNCTION {name}(integer, integer, bigint) RETURNS integer LANGUAGE plpgsql AS $$
DECLARE total bigint;
BEGIN {body} RETURN {committed}; END $$
"""
_BODIES = {
    "amalgamate": f"{_TOTAL} INTO total; {_EMPTY}; {_MERGE.replace('$3', 'total')};",
    "balance": f"{_TOTAL} INTO total;",
    "deposit_checking": f"{_ADD.replace('$2', '$3')};",
    "send_payment": f"IF ({_CHECKING}) < $3 THEN RETURN {ABORTED}; END IF; {_PAY};",
    "transact_savings": (
        f"{_WITHDRAW.replace('$2', '$3')}; IF NOT FOUND THEN RETURN {ABORTED}; END IF;"
    ),
    "write_check": (
        f"{_TOTAL} INTO total; "
        f"{_ADD.replace('$2', f'-$3 - (total < $3)::integer * {PENALTY_MINOR}')}; "
        f"IF total < $3 THEN RETURN {OVERDRAWN}; END IF;"
    ),
}


def run(plan: Plan) -> Measured:
    calls = calls_of(plan)
    with PostgresServer(
        plan.scratch,
        default_transaction_isolation="serializable",
        max_connections=str(max(100, 2 * plan.concurrency)),
        # Otherwise the server would log every serialization failure.
        log_min_messages="fatal",
    ) as server:
        create_tables(server.url, plan.customers)
        warm_up = _run_clients(server, plan, calls[: plan.warm_up])
        found = _run_clients(server, plan, calls[plan.warm_up :])
        held_minor = money_held(server.url)
    measured = orders.summarize(
        found.tally, {role: cpu_s * 1e6 / plan.orders for role, cpu_s in found.cpu_s.items()}
    )
    measured.figures["repeats_per_order"] = found.tally.repeats / plan.orders
    penalties = warm_up.penalties + found.penalties
    check_run(
        measured, plan, warm_up.tally, found.tally, held_minor=held_minor, penalties=penalties
    )
    return measured


def create_tables(url: str, customers: int) -> None:
    with psycopg.connect(url, autocommit=True) as connection:
        for name in ("savings", "checking"):
            connection.execute(_TABLE.format(name=name, balance=OPENING_MINOR, customers=customers))
        for name, body in _BODIES.items():
            connection.execute(_FUNCTION.format(name=name, body=body, committed=COMMITTED))
        connection.execute("VACUUM (FREEZE, ANALYZE)")


def money_held(url: str) -> int:
    with psycopg.connect(url) as connection:
        query = "SELECT sum(s.balance + c.balance) FROM savings s JOIN checking c USING (id)"
        return int(connection.execute(query).fetchall()[0][0])


class Teller:
    def __init__(self, url: str, system: System) -> None:
        self.retries = 0
        self._connection = psycopg.connect(url, autocommit=True, prepare_threshold=0)
        self._cursor = psycopg.RawCursor(self._connection)
        self._programs: dict[str, Callable[[int, int, int], int]] = {
            kind: getattr(self, f"_{kind}")
            if system is System.POSTGRES
            else partial(self._value, f"SELECT {kind}($1, $2, $3)")
            for kind in MIX
        }

    def run(self, call: BankRequest) -> int:
        """Return ABORTED, COMMITTED or OVERDRAWN; conflicts are retried."""
        while True:
            try:
                return self._programs[call.kind](call.customer, call.other, call.amount_minor)
            except (psycopg.errors.SerializationFailure, psycopg.errors.DeadlockDetected):
                self.retries += 1
                if self._connection.info.transaction_status != psycopg.pq.TransactionStatus.IDLE:
                    self._cursor.execute("ABORT", prepare=False)

    def close(self) -> None:
        self._connection.close()

    def _amalgamate(self, customer: int, other: int, _: int) -> int:
        self._execute("BEGIN")
        total = self._value(_TOTAL, customer)
        self._execute(_EMPTY, customer)
        self._execute(_MERGE, customer, other, total)
        return self._end(COMMITTED)

    def _balance(self, customer: int, *_: int) -> int:
        self._value(_TOTAL, customer)
        return COMMITTED

    def _deposit_checking(self, customer: int, _: int, amount: int) -> int:
        self._execute(_ADD, customer, amount)
        return COMMITTED

    def _send_payment(self, customer: int, other: int, amount: int) -> int:
        self._execute("BEGIN")
        if self._value(_CHECKING, customer) < amount:
            return self._end(ABORTED)
        self._execute(_PAY, customer, other, amount)
        return self._end(COMMITTED)

    def _transact_savings(self, customer: int, _: int, amount: int) -> int:
        return COMMITTED if self._execute(_WITHDRAW, customer, amount).rowcount else ABORTED

    def _write_check(self, customer: int, _: int, amount: int) -> int:
        self._execute("BEGIN")
        is_overdrawn = self._value(_TOTAL, customer) < amount
        self._execute(_ADD, customer, -amount - is_overdrawn * PENALTY_MINOR)
        return self._end(OVERDRAWN if is_overdrawn else COMMITTED)

    def _end(self, result: int) -> int:
        """Commit even after a business abort, so that the server checks the read for conflicts.

        A business abort has written nothing, so the commit changes no data.
        """
        self._execute("COMMIT")
        return result

    def _value(self, query: str, *values: int) -> int:
        return int(self._execute(query, *values).fetchall()[0][0])

    def _execute(self, query: str, *values: int) -> psycopg.RawCursor[Any]:
        return self._cursor.execute(query, values or None, prepare=bool(values))


class _Report(NamedTuple):
    """One client's results: the kind, result and latency in µs of each transaction."""

    outcomes: list[tuple[str, int, int]]
    retries: int
    began_s: float
    ended_s: float
    cpu_s: float


class _Load(NamedTuple):
    tally: Tally
    penalties: int
    cpu_s: dict[str, float]


# The forked clients inherit the calls, the index of the next call, and the start barrier.
_shared: dict[str, Any] = {}


def _run_clients(server: PostgresServer, plan: Plan, calls: Sequence[BankRequest]) -> _Load:
    """Run calls on `plan.concurrency` connections. Timing starts when all of them are open."""
    context = multiprocessing.get_context("fork")
    start = context.Barrier(plan.concurrency + 1, timeout=START_S_MAX)
    _shared.update(calls=calls, next=context.Value("q", 0), start=start)
    with ProcessPoolExecutor(plan.concurrency, context) as pool:
        clients = [pool.submit(_client, server.url, plan.system) for _ in range(plan.concurrency)]
        start.wait()
        server_s = server.cpu_s()
        reports = [client.result() for client in clients]
    tally = Tally(frozenset(MIX), repeats=sum(report.retries for report in reports))
    penalties = 0
    tally.wall_s = max(report.ended_s for report in reports) - min(
        report.began_s for report in reports
    )
    for kind, result, latency_us in (outcome for report in reports for outcome in report.outcomes):
        tally.by_saga[kind].add(
            Answer.ABORTED if result == ABORTED else Answer.COMMITTED, NOT_COVERED
        )
        tally.latencies.record_value(latency_us)
        penalties += result == OVERDRAWN
    cpu_s = {"server": server.cpu_s() - server_s, CLIENT: sum(report.cpu_s for report in reports)}
    return _Load(tally, penalties, cpu_s)


def _client(url: str, system: System) -> _Report:
    with closing(Teller(url, system)) as teller:
        _shared["start"].wait()
        outcomes = []
        began_s = time.monotonic()
        cpu_s = time.process_time()
        while chunk := _take_chunk():
            for call in chunk:
                sent_ns = time.perf_counter_ns()
                result = teller.run(call)
                outcomes.append((call.kind, result, (time.perf_counter_ns() - sent_ns) // 1_000))
        cpu_s = time.process_time() - cpu_s
        return _Report(outcomes, teller.retries, began_s, time.monotonic(), cpu_s)


def _take_chunk() -> Sequence[BankRequest]:
    with _shared["next"].get_lock():
        first = _shared["next"].value
        _shared["next"].value += CHUNK
    calls: Sequence[BankRequest] = _shared["calls"]
    return calls[first : first + CHUNK]
